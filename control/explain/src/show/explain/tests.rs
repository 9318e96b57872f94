use serde_json::{Value, json};

use super::*;

/// A slot in `edge`. `cloud` is cheaper, dirtier and farther away, and `fog` refuses it.
fn slot(rationale: Value) -> Value {
    let eligible = |energy: u64, cost: u64, latency: u64| json!({ "eligible": { "energy": energy, "cost": cost, "latency": latency, "performance": 10 } });
    json!({
        "slot": "shop/one/web#0", "bound": "edge", "decision": null, "rationale": rationale,
        "now": { "edge": eligible(1_000, 900, 10), "cloud": eligible(4_000, 600, 310), "fog": { "refused": ["cpu 500m > 200m free"] } },
        "footprints": {
            "edge": { "cost_ueur_h": 21_000, "carbon_mg_h": 300, "power_mw": 2_500, "rtt_us": 1_400 },
            "cloud": { "cost_ueur_h": 11_000, "carbon_mg_h": 1_000, "power_mw": 2_500, "rtt_us": 31_400 },
        },
    })
}

fn answer(name: &str, slots: &[Value]) -> Explained {
    let answer =
        json!({ "service": name, "slots": slots, "index": 1, "stale": false, "now_ms": 60_000 });
    serde_json::from_value(answer).unwrap()
}

fn sentences(slot: Value) -> String {
    explained(&answer("shop/one/web", &[slot]), Detail::Sentences)
}

fn waiting(cause: &str, until_ms: Option<u64>) -> Value {
    let wait = json!({ "cause": cause, "until_ms": until_ms, "gain": 50, "needed": 200 });
    let mut slot = slot(json!({ "runner_up": "cloud", "wait": wait }));
    slot["now"]["cloud"]["eligible"]["energy"] = json!(950);
    slot
}

#[test]
fn the_best_cluster_is_compared_with_the_runner_up_in_real_units() {
    let points = json!([
        { "cluster": "edge", "quantity": "carbon_g_kwh", "now": 120, "at": 560 },
        { "cluster": "cloud", "quantity": "rtt_us", "now": 31_400, "at": 2_000 },
    ]);
    assert_eq!(
        sentences(slot(json!({ "runner_up": "cloud", "tipping_points": points }))),
        "shop/one/web#0 is bound to edge
  There it takes 0.021 EUR/h, 0.3 gCO2e/h, 2.5 W and 1.4 ms a call.
  It is in its best cluster, and cloud comes next: there it would emit 0.7 gCO2e/h more and wait 30 ms a call longer, \
         which under its weights counts for more than that it would cost 0.01 EUR/h less.
  A move to cloud would pay if one of these happened:
    the carbon intensity in edge rose from 120 to 560 gCO2e/kWh
    the round trip of its calls in cloud fell from 31.4 to 2 ms
  It cannot run in:
    fog: cpu 500m > 200m free"
    );
}

#[test]
fn a_term_without_weight_is_not_cited() {
    let mut slot = slot(json!({ "runner_up": "cloud" }));
    for cluster in ["edge", "cloud"] {
        for term in ["cost", "latency"] {
            slot["now"][cluster]["eligible"][term] = json!(0);
        }
    }
    let text = sentences(slot.clone());
    let reason = "comes next: there it would emit 0.7 gCO2e/h more.\n";
    assert!(text.contains(reason), "{text}");

    // An idle instance emits nothing anywhere, but its request counts.
    for cluster in ["edge", "cloud"] {
        slot["footprints"][cluster]["carbon_mg_h"] = json!(0);
    }
    let text = sentences(slot);
    let reason = "comes next: there it would emit more under load.\n";
    assert!(text.contains(reason), "{text}");
}

#[test]
fn a_slot_outside_its_best_cluster_has_a_reason_and_a_time() {
    for (cause, until_ms, end) in [
        (
            "resting",
            Some(2_580_000),
            ". That ends in 42 min, at 1970-01-01 00:43:00 UTC.",
        ),
        (
            "small_gain",
            None,
            "(25% of it). Waiting alone will not change that.",
        ),
        ("due", None, ". The move is due now."),
    ] {
        let text = sentences(waiting(cause, until_ms));
        let lines: Vec<_> = text.lines().collect();
        let best = "  Its best cluster is cloud: there it would cost 0.01 EUR/h less, which";
        assert!(lines[2].starts_with(best), "{text}");
        assert!(
            lines[3].starts_with("  It is still there because ") && lines[3].ends_with(end),
            "{text}"
        );
    }
}

#[test]
fn crowding_is_named_where_it_decides_and_a_tie_is_called_one() {
    let mut it = slot(json!({ "runner_up": "cloud" }));
    it["now"]["cloud"] = it["now"]["edge"].clone();
    it["footprints"]["cloud"] = it["footprints"]["edge"].clone();
    assert!(sentences(it.clone()).contains("cloud is as good"));
    it["now"]["cloud"]["eligible"]["performance"] = json!(11);
    assert!(
        sentences(it).contains("there it would be in a more crowded or less reliable cluster.")
    );
}

#[test]
fn the_refusal_of_its_own_cluster_is_shown_once() {
    let mut it = waiting("not_ready", None);
    it["now"]["edge"] = json!({ "refused": ["drained"] });
    let text = sentences(it);
    assert!(
        text.contains("It should leave edge: drained.\n  The best cluster for it is cloud."),
        "{text}"
    );
    assert_eq!(text.matches("drained").count(), 1, "{text}");
}

#[test]
fn an_application_has_a_sum_and_its_equal_replicas_one_text() {
    let [first, mut second, mut pending] = [(); 3].map(|()| waiting("resting", Some(61_000)));
    second["slot"] = json!("shop/one/web#1");
    pending["slot"] = json!("shop/one/web#2");
    (pending["bound"], pending["rationale"]) = (Value::Null, Value::Null);
    let text = explained(
        &answer("shop/one", &[first, second, pending]),
        Detail::Sentences,
    );
    let blocks: Vec<_> = text.split("\n\n").collect();
    assert_eq!(
        blocks[0],
        "shop/one has 2 placed instances in edge: together 0.042 EUR/h, 0.6 gCO2e/h and 5 W.\n\
         Pending: 1. Not in their best cluster: 2."
    );
    assert_eq!(
        blocks[2],
        "shop/one/web#1 is bound to edge, for the same reasons as #0"
    );
    assert_eq!(
        blocks[3],
        "shop/one/web#2 is pending
  Its constraints hold in cloud, edge.
  It cannot run in:
    fog: cpu 500m > 200m free"
    );
}

#[test]
fn scores_are_shown_on_request() {
    let score =
        "edge: 0.021000 EUR/h, 0.300 gCO2e/h, round trip 1.4 ms; score 1920: 1000 900 10 10";
    let new = answer("shop/one/web", &[waiting("resting", None)]);
    assert!(!explained(&new, Detail::Sentences).contains("score"));
    let wide = explained(&new, Detail::Scores);
    assert!(
        wide.contains(score) && wide.contains("Its best cluster is cloud"),
        "{wide}"
    );
    assert!(
        wide.contains("fog: refused: cpu 500m > 200m free"),
        "{wide}"
    );
}
