//! The console in Chromium.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{HTTP, Nodes, chromium::Browser};
use crate::harness::wait_until;

impl Nodes {
    fn open_console(&self, browser: &mut Browser, machine: u16, width: u32, scheme: &str) {
        browser.open(&format!("http://{}/", self.addr(HTTP + machine)), width, scheme);
        browser.wait_for("$('#state').textContent === 'healthy' && $('#shards i')");
    }
}

#[test]
#[ignore = "long"]
fn page_fits_both_widths_and_schemes_and_loads_nothing_from_elsewhere() {
    let Some(mut browser) = Browser::start() else { return };
    let nodes = Nodes::launch();
    for (width, scheme, background) in [
        (400, "light", "rgb(255, 255, 255)"),
        (400, "dark", "rgb(20, 22, 26)"),
        (1280, "light", "rgb(255, 255, 255)"),
        (1280, "dark", "rgb(20, 22, 26)"),
    ] {
        nodes.open_console(&mut browser, 1, width, scheme);
        let shown = browser.evaluate(
            "[...['.node', '.node li', '.node li.leader', '#shards i']
                .map(it => document.querySelectorAll(it).length),
              document.documentElement.scrollWidth <= innerWidth,
              getComputedStyle(document.body).backgroundColor]",
        );
        assert_eq!(shown, json!([3, 12, 4, 256, true, background]));
    }
    assert_eq!(browser.errors, [Value::Null; 0]);
    let origin = format!("http://{}/", nodes.addr(HTTP + 1));
    let is_foreign = |url: &&String| !url.starts_with(&origin) && !url.starts_with("data:");
    assert_eq!(browser.requests.iter().find(is_foreign), None);

    // Every text of a survey may come from a hostile node.
    let tag = "<img src=x>";
    let row =
        json!({"node": tag, "address": tag, "up": true, "group": 0, "service": tag, "state": tag});
    let survey = json!(format!(
        "{row}\n{}",
        json!({"state": tag, "summary": format!("{tag}: {tag}; {tag}")})
    ));
    let script =
        format!("show(parse({survey})); [document.images.length, $('#nodes').textContent]");
    assert_eq!(browser.evaluate(&script), json!([0, format!("{tag}{tag}{tag}: {tag}")]));
}

#[test]
#[ignore = "long"]
fn page_shows_the_load_on_other_nodes_and_moved_and_unserved_shards() {
    let Some(mut browser) = Browser::start() else { return };
    let mut nodes = Nodes::launch();
    nodes.start(4);
    nodes.wait_for_verdict("healthy: 4 of 4");
    // The spare serves no request.
    nodes.open_console(&mut browser, 4, 1280, "light");
    wait_until("the writes are shown", || {
        nodes.run_ok("put key value");
        browser.evaluate("loads.some(it => it.writes > 0 && it.p99 > 0)") == true
    });
    for machine in [5, 6] {
        nodes.start(machine);
    }
    nodes.wait_for_verdict("in each group 1 more can fail");
    browser.wait_for("$('#legend').textContent.includes('group 2 128 shards')");
    browser.wait_for("$('#events').textContent.includes('moved from group 1 to 2')");
    wait_until("the metrics count the moves", || {
        nodes.metric(4, "synod_shard_moves_total{group=\"2\"}") == Some(128.0)
    });

    // The second group loses its majority.
    nodes.running.retain(|machine, _| ![5, 6].contains(machine));
    browser.wait_for("$('#legend').textContent.includes('128 not served')");
    browser.wait_for("$('#findings').textContent.includes('the keys of group 1 still work')");
}

#[test]
#[ignore = "long"]
fn timing_page_shows_a_killed_leader_within_three_seconds_and_then_its_own_end() {
    let Some(mut browser) = Browser::start() else { return };
    let mut nodes = Nodes::launch();
    // A survey has to wait for this leader's successor.
    let leader = nodes.leader("registry");
    nodes.open_console(&mut browser, leader % 3 + 1, 1280, "light");
    let start = Instant::now();
    nodes.running.remove(&leader);
    browser.wait_for(&format!("$('.node.down')?.textContent.includes('{}')", nodes.addr(leader)));
    let elapsed = start.elapsed();
    println!("the console showed the killed node after {elapsed:?}");
    assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    browser.wait_for("$('#state').textContent === 'degraded'");
    browser.wait_for("/node \\d is down/.test($('#events').textContent)");

    nodes.running.clear();
    browser.wait_for("$('#notice').textContent.includes('out of date')");
}
