//! Drives a headless Chromium through the DevTools protocol, on a pipe.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tempfile::TempDir;

/// The time limit for a reply, and for a condition in the page.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The height of a window: that of a projector's picture.
const HEIGHT_PIXELS: u32 = 720;
/// The last two flags spare Chromium its own pages, which cost about as much as a short test.
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync \
                     --disable-background-networking --disable-component-update \
                     --no-startup-window --disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup";

/// A browser with one current window.
pub(crate) struct Browser {
    child: Child,
    input: ChildStdin,
    output: Receiver<Value>,
    last_id: u64,
    session: Value,
    /// The console's messages and the uncaught exceptions of all windows.
    pub(crate) errors: Vec<Value>,
    /// The address of each request of all windows.
    pub(crate) requests: Vec<String>,
    _profile: TempDir,
}

impl Browser {
    /// Returns `None`, and reports the test as skipped, if Chromium is not installed.
    pub(crate) fn start() -> Option<Self> {
        if Command::new("chromium").arg("--version").output().is_err() {
            simulator::report_skipped("`chromium` is not installed");
            return None;
        }

        let profile = TempDir::new().unwrap();
        // Chromium reads from descriptor 3 and writes to 4. As root it starts only without a sandbox.
        let script = format!(
            r#"exec chromium {FLAGS} $([ "$(id -u)" = 0 ] && echo --no-sandbox) --user-data-dir="$0" \
               --remote-debugging-pipe 3<&0 4>&1 </dev/null >/dev/null 2>&1"#
        );
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(profile.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = child.stdin.take().unwrap();

        let (sender, output) = mpsc::channel();
        let messages = BufReader::new(child.stdout.take().unwrap()).split(0).map_while(Result::ok);
        thread::spawn(move || {
            for bytes in messages {
                if sender.send(serde_json::from_slice(&bytes).unwrap()).is_err() {
                    break;
                }
            }
        });

        Some(Self {
            child,
            input,
            output,
            last_id: 0,
            session: Value::Null,
            errors: Vec::new(),
            requests: Vec::new(),
            _profile: profile,
        })
    }

    /// Returns the result of a call that must succeed.
    fn call(&mut self, method: &str, params: Value) -> Value {
        let mut reply = self.try_call(method, &params);
        assert!(reply["error"].is_null(), "{method}: {reply} for {params}");
        reply["result"].take()
    }

    /// Returns the whole reply to a call, which has a `result` or an `error`.
    fn try_call(&mut self, method: &str, params: &Value) -> Value {
        self.last_id += 1;
        let mut call = json!({ "id": self.last_id, "method": method, "params": params });
        if !method.starts_with("Target.") {
            call["sessionId"] = self.session.clone();
        }
        self.input.write_all(format!("{call}\0").as_bytes()).unwrap();

        loop {
            let mut message = self.output.recv_timeout(TIMEOUT).expect(method);
            match message["method"].as_str() {
                None if message["id"] == self.last_id => return message,
                Some("Runtime.exceptionThrown" | "Runtime.consoleAPICalled" | "Log.entryAdded") => {
                    self.errors.push(message["params"].take());
                }
                Some("Network.requestWillBeSent") => {
                    if let Some(url) = message["params"]["request"]["url"].as_str() {
                        self.requests.push(url.to_owned());
                    }
                }
                _ => {}
            }
        }
    }

    /// Replaces the window by a new one of this width and color scheme, and waits for the page.
    pub(crate) fn open(&mut self, url: &str, width: u32, scheme: &str) {
        if !self.session.is_null() {
            self.call("Page.close", json!({}));
        }
        let target = self.call("Target.createTarget", json!({ "url": "about:blank" }));
        let target = json!({ "targetId": target["targetId"], "flatten": true });
        self.session = self.call("Target.attachToTarget", target)["sessionId"].take();
        for domain in ["Runtime", "Log", "Network"] {
            self.call(&format!("{domain}.enable"), json!({}));
        }
        self.set_screen(width, scheme);
        self.navigate(url);
    }

    pub(crate) fn set_screen(&mut self, width: u32, scheme: &str) {
        let size = json!({ "width": width, "height": HEIGHT_PIXELS, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
    }

    /// Loads another page, which is much faster than opening a window.
    pub(crate) fn navigate(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
        self.wait_for("document.readyState === 'complete' && document.querySelector('main')");
    }

    /// Returns the value of a JavaScript expression, or of its promise.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Value {
        let call = json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let mut result = self.call("Runtime.evaluate", call);
        assert!(
            result["exceptionDetails"].is_null(),
            "{expression}: {}",
            result["exceptionDetails"]
        );
        result["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is true, in this page or in one that replaces it.
    ///
    /// The loop runs here and not in the page, because a click on a link ends the page's scripts at
    /// a moment that the test does not know. For the same reason, an error only means "not yet".
    pub(crate) fn wait_for(&mut self, condition: &str) {
        let deadline = Instant::now() + TIMEOUT;
        let params = json!({ "expression": format!("Boolean({condition})") });
        loop {
            let reply = self.try_call("Runtime.evaluate", &params);
            if reply["result"]["result"]["value"] == true {
                return;
            }
            if Instant::now() > deadline {
                let text = self.evaluate("document.body.innerText");
                panic!("{condition} never held. The last reply: {reply}. The page: {text}");
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Clicks with the mouse on the middle of an element.
    pub(crate) fn click(&mut self, selector: &str) {
        let place = self.evaluate(&format!(
            "{{ const element = document.querySelector({selector:?});
               element.scrollIntoView({{ block: 'center' }});
               const box = element.getBoundingClientRect();
               [box.x + box.width / 2, box.y + box.height / 2] }}"
        ));
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({ "type": kind, "x": place[0], "y": place[1], "button": "left", "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Presses a key: `Tab`, `Enter`, an arrow or a character.
    pub(crate) fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            "ArrowLeft" => (37, ""),
            "ArrowRight" => (39, ""),
            "ArrowDown" => (40, ""),
            _ => (0, key),
        };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({ "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code });
            self.call("Input.dispatchKeyEvent", event);
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
