//! The page in Chromium, used with the mouse and the keyboard.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    chromium::Browser,
    runs::check_script,
    server::{Lab, export},
};

/// The text of the stage and of the nodes, the cut links, and the time.
const PICTURE: &str = "[[...$('#stage').querySelectorAll(':scope > :not(svg, [inert])')]
    .map(it => it.textContent).sort(), $('#nodes').textContent, $('#clock').textContent,
    document.querySelectorAll('.link.cut').length]";

/// The faults of the layout in any frame of the open run.
const LAYOUT_FAULTS: &str = include_str!("layout_faults.js");

/// How long a measurement is repeated. A shared machine can be slow for many seconds at a time.
const MEASURING_TIMEOUT: Duration = Duration::from_secs(30);

impl Browser {
    fn open_lab(&mut self, url: &str, width: u32, scheme: &str) {
        self.open(url, width, scheme);
        self.wait_for("$('.node')");
    }

    /// Waits until the page has done what it was asked to, and returns what it shows.
    fn picture(&mut self) -> Value {
        self.evaluate("queue");
        assert_eq!(self.evaluate("$('#notice.no')?.textContent ?? ''"), "");
        self.evaluate(PICTURE)
    }

    /// Presses Tab until an element has the focus.
    fn tab_to(&mut self, selector: &str) {
        let has_focus = format!("document.activeElement.matches({selector:?})");
        for _ in 0..100 {
            if self.evaluate(&has_focus) == true {
                return;
            }
            self.press("Tab");
        }
        panic!("the keyboard does not reach {selector}");
    }

    fn assert_clean(&self, origin: &str) {
        assert_eq!(self.errors, [Value::Null; 0]);
        let is_foreign = |url: &&String| !url.starts_with(origin) && !url.starts_with("data:");
        assert!(!self.requests.is_empty());
        assert_eq!(self.requests.iter().find(is_foreign), None);
    }
}

fn origin(lab: &Lab) -> &str {
    lab.url.split('#').next().unwrap()
}

#[test]
#[ignore = "long"]
fn each_layer_is_run_cut_stepped_back_shared_and_saved() {
    let Some(mut browser) = Browser::start() else { return };
    let lab = Lab::start(&[]);
    let looks =
        [(1280, "light"), (400, "dark"), (400, "light"), (1280, "dark")].into_iter().cycle();
    for ((layer, _), (width, scheme)) in lab::LAYERS.into_iter().zip(looks) {
        // The first run of `txn2pc` has one node in each group, and so no link to select.
        let run = match layer {
            "txn2pc" => "guided=17-coordinator-fails".into(),
            _ => format!("layer={layer}"),
        };
        browser.open_lab(&format!("{}#{run}", origin(&lab)), width, scheme);
        browser.wait_for("$('#guide .primary')");
        assert!(
            width < 1280 || browser.evaluate("document.body.scrollHeight <= innerHeight") == true
        );
        browser.evaluate("$('#speed').value = 30");
        browser.click("#guide .primary");
        browser.wait_for("state.index > 1 && !state.timer");
        let before = browser.picture();
        let guided = browser.evaluate("state.lines");

        browser.click(".link:last-of-type .target");
        browser.click("#selection button");
        let cut = browser.picture();
        assert_eq!(cut[3], before[3].as_u64().unwrap() + 1, "{layer}");
        browser.click("#forward");
        let later = browser.picture();
        assert_ne!(later[2], cut[2]);
        browser.click("#forward");
        browser.click("#back");
        assert_eq!(browser.picture(), later);

        browser.click("#save");
        for letter in layer.chars() {
            browser.press(&letter.to_string());
        }
        browser.press("Enter");
        browser.wait_for("$('#notice').textContent.startsWith('Saved')");
        let saved = lab.root.path().join(format!("crates/tools/lab/tests/scripts/{layer}.txt"));
        assert!(fs::read_to_string(&saved).unwrap().contains(" is cut.\n"));
        check_script(saved.to_str().unwrap());

        browser.click("#share");
        browser.wait_for("location.hash.startsWith('#run=')");
        let link = browser.evaluate("location.href");
        browser.click("#branches button");
        assert_ne!(browser.picture(), later);
        assert_eq!(browser.evaluate("state.lines"), guided, "the first branch is kept");
        browser.open_lab(link.as_str().unwrap(), width, scheme);
        assert_eq!(browser.picture(), later, "{layer}");
    }
    browser.assert_clean(origin(&lab));
}

#[test]
#[ignore = "long"]
fn stepping_back_fetches_the_frames_that_a_long_run_has_skipped() {
    let Some(mut browser) = Browser::start() else { return };
    let lab = Lab::start(&[]);
    browser.open_lab(&format!("{}#run=start paxos%0Astep 6000", origin(&lab)), 1280, "light");
    assert_eq!(browser.evaluate("state.frames.length"), 3);
    browser.click("#back");
    browser.click("#back");
    browser.picture();
    assert!(browser.evaluate("current().event.sentence").as_str().unwrap().contains("Promise"));
}

#[test]
#[ignore = "long"]
fn keyboard_alone_answers_picks_and_causes_faults() {
    let Some(mut browser) = Browser::start() else { return };
    let lab = Lab::start(&["--run", "runs/05-election.txt"]);
    browser.open_lab(&lab.url, 1280, "light");

    browser.tab_to("#guide .primary");
    browser.press("Enter");
    browser.wait_for("$('#guide .choice:enabled')");
    browser.tab_to("#guide .choice");
    browser.press("Enter");
    browser.wait_for("$('#guide .choice.no') && $('#guide .choice.yes')");
    browser.wait_for("$('#guide .reason').textContent.startsWith('After a crash')");

    browser.tab_to("#next button");
    browser.press("Enter");
    browser.wait_for("$('#event').textContent.includes('finishes a sync')");

    browser.tab_to(".node");
    browser.press("Enter");
    browser.press("Enter");
    browser.wait_for("$('.node.down')");

    browser.press("ArrowLeft");
    browser.wait_for("!$('.node.down')");
    browser.press("ArrowRight");
    browser.wait_for("$('.node.down')");

    browser.tab_to("#layers");
    browser.press("Enter");
    browser.press("ArrowDown");
    browser.press("Enter");
    browser.wait_for("state.lines.length === 1");
    browser.assert_clean(origin(&lab));
}

#[test]
#[ignore = "long"]
fn indexed_runs_play_from_files_and_fit_a_projector_without_overlaps() {
    let Some(mut browser) = Browser::start() else { return };
    let index = Path::new("../../../docs/lab/index.html").canonicalize().unwrap();
    browser.open(&format!("file://{}", index.display()), 1280, "light");
    let links = browser.evaluate("[...document.querySelectorAll('td a')].map(it => it.href)");
    let links: Vec<String> = serde_json::from_value(links).unwrap();
    assert!(!links.is_empty());

    for link in links {
        browser.navigate(&link);
        for (width, scheme) in [(400, "light"), (1280, "dark")] {
            browser.set_screen(width, scheme);
            assert_eq!(browser.evaluate(LAYOUT_FAULTS), json!([]), "{link} at {width}");
        }
    }

    let folder = tempfile::tempdir().unwrap();
    let page = format!("file://{}", export("runs/05-election.txt", folder.path()));
    let earlier_requests = browser.requests.len();
    browser.open_lab(&format!("{page}#end"), 1280, "light");
    assert_eq!(browser.evaluate("document.querySelectorAll('.cell.applied').length"), 3);
    assert_eq!(browser.evaluate("document.links.length"), 0);
    assert!(browser.requests[earlier_requests..].iter().all(|url| !url.contains("crates")));
    browser.assert_clean("file://");
}

#[test]
#[ignore = "long"]
fn run_links_to_the_next_run_and_its_chapter_and_hides_a_passed_question() {
    let Some(mut browser) = Browser::start() else { return };
    let lab = Lab::start(&["pbservice"]);
    let folder = Path::new("../../../docs/lab").canonicalize();
    let file = |name| format!("file://{}/{name}.html", folder.as_ref().unwrap().display());

    for (url, next_title, chapter) in [
        (lab.url.clone(), "Both servers lose power", "wal"),
        (file("03-two-primaries"), "Both servers lose power", "wal"),
        (file("broken/ignores-reported-votes"), "An election", "paxos"),
    ] {
        browser.open_lab(&url, 1280, "light");
        browser.click("#links a:last-child");
        browser
            .wait_for(&format!("document.querySelector('#title')?.innerText === '{next_title}'"));

        browser.evaluate("seek(state.frames.findIndex(it => it.guide?.choices.length) + 1)");
        assert_eq!(browser.evaluate("$('#guide').textContent"), "Continue");

        browser.click("#links a");
        let text = fs::read_to_string(format!("../../../docs/layers/{chapter}.md")).unwrap();
        let heading = text.lines().next().unwrap();
        browser.wait_for(&format!("document.body?.innerText.startsWith({heading:?})"));
    }
}

/// After a click on a link, the next page may arrive before or after the test has begun to wait.
/// Here the condition itself leaves the page, so that the wait always begins first.
#[test]
#[ignore = "long"]
fn wait_goes_on_in_the_next_page() {
    let Some(mut browser) = Browser::start() else { return };
    let page = Path::new("../../../docs/lab/03-two-primaries.html").canonicalize().unwrap();
    browser.open(&format!("file://{}", page.display()), 1280, "light");
    let has_arrived = "location.pathname.endsWith('/index.html')";
    let leave = "window.hasLeft ??= (location.assign('index.html'), false)";
    browser.wait_for(&format!("{has_arrived} || ({leave})"));
    assert_eq!(browser.evaluate(has_arrived), true);
}

#[test]
#[ignore = "long"]
fn violation_and_diff_of_a_mutant_are_shown() {
    let Some(mut browser) = Browser::start() else { return };
    let frames = lab::Run::default().execute("start paxos\nnext").unwrap();
    let diff = "crates/paxos/src/lib.rs:7\n- old\n+ <b>new</b>";
    let mutant = json!({ "name": "m", "why": "It breaks.", "diff": diff });
    let run = json!({ "frames": frames, "failure": "quorum: too few", "mutant": mutant });
    let file = tempfile::Builder::new().suffix(".html").tempfile().unwrap();
    fs::write(&file, lab::export("</script>", run, lab::Assets::Inline)).unwrap();
    browser.open_lab(&format!("file://{}#end", file.path().display()), 400, "dark");
    let text = browser.evaluate("document.body.innerText");
    for part in ["violated: quorum", "votes from a majority", "at n2", "lib.rs:7", "+ <b>new</b>"] {
        assert!(text.as_str().unwrap().contains(part), "no {part} in {text}");
    }
    browser.assert_clean("file://");
}

/// This page is `history-checker`'s, but the browser is here.
#[test]
#[ignore = "long"]
fn history_page_shows_the_operation_that_the_keyboard_selects() {
    let Some(mut browser) = Browser::start() else { return };
    let history =
        history_checker::read(&fs::read("../history-checker/tests/data/golden.jsonl").unwrap()[..]);
    let history = history.unwrap();
    let report = history_checker::check(&history.operations, Duration::from_secs(60));
    let file = tempfile::Builder::new().suffix(".html").tempfile().unwrap();
    fs::write(&file, history_checker::timeline(&history, &report)).unwrap();
    browser.open(&format!("file://{}", file.path().display()), 400, "dark");
    browser.tab_to("#scroll");
    let details = "document.querySelector('#details').textContent";
    let before = browser.evaluate(details);
    browser.press("ArrowDown");
    browser.wait_for(&format!("{details} !== {before} && {details}.includes('Called at')"));
    browser.assert_clean("file://");
}

/// Repeats a measurement until it is below `limit_ms`, and fails after [`MEASURING_TIMEOUT`].
/// Other programs can only make a figure worse, so one good figure shows that the page is fast.
#[track_caller]
fn assert_best_is_below(what: &str, limit_ms: f64, mut measure_ms: impl FnMut() -> Value) {
    let deadline = Instant::now() + MEASURING_TIMEOUT;
    loop {
        let figure = measure_ms().as_f64().unwrap();
        println!("{what}: {figure:.1} ms");
        if figure < limit_ms {
            return;
        }
        assert!(Instant::now() < deadline, "{what} never took less than {limit_ms} ms");
    }
}

/// The step back is to a frame that the page has; opening the run, or a branch, takes much longer.
#[test]
#[ignore = "long"]
fn timing_first_picture_drawing_and_stepping_back_are_fast() {
    let Some(mut browser) = Browser::start() else { return };
    assert_best_is_below("the first picture", 1000.0, || {
        let lab = Lab::start(&[]);
        browser.open_lab(&lab.url, 1280, "light");
        browser.evaluate("performance.now()")
    });

    let lab = Lab::start(&[]);
    let long_run = format!("{}#run=start kvpaxos replicas=5 load=2%0Astep 100000", origin(&lab));
    browser.open_lab(&long_run, 1280, "light");
    println!("opened in {} ms", browser.evaluate("Math.round(performance.now())"));
    assert!(browser.evaluate("current().events").as_u64() > Some(99_000));
    assert_best_is_below("a step back", 300.0, || {
        browser.evaluate(
            "(async start => { await back(); await new Promise(requestAnimationFrame);
                return performance.now() - start })(performance.now())",
        )
    });

    // The jump to an earlier frame is no part of playing, so the clock starts once it is painted.
    assert_best_is_below("the mean animation frame", 18.0, || {
        browser.evaluate(
            "(async () => {
                seek(state.frames.length - 100);
                await new Promise(requestAnimationFrame);
                await Promise.allSettled(document.getAnimations().map(it => it.finished));
                const times = [await new Promise(requestAnimationFrame)];
                play();
                while (times.length < 90) times.push(await new Promise(requestAnimationFrame));
                pause();
                return (times.at(-1) - times[0]) / (times.length - 1);
            })()",
        )
    });
}
