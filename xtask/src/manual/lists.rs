//! The manual's tables of codes, reasons, variables and messages agree with the source.
//!
//! A table's keys are the code spans of its first column. Lists are compared in both directions, so a scan that finds
//! nothing fails too.

use std::{collections::BTreeSet, fs};

use super::source::{self, Literal, item, literals};
use crate::build;

type Names = BTreeSet<String>;

const PRODUCT: [&str; 4] = ["cni", "control", "identity", "netmanager"];
/// The pages whose tables quote messages, under the heading `Message`.
const QUOTING: [&str; 2] = ["events.md", "images.md"];

fn read(paths: &[&str]) -> String {
    let paths = paths.iter().map(|it| build::root().join(it));
    paths.map(|it| source::read(&it)).collect()
}

fn page(name: &str) -> String {
    fs::read_to_string(build::root().join("docs").join(name)).unwrap()
}

/// The keys of each table of a page whose header row begins with `header`.
fn keys(name: &str, header: &str) -> Names {
    column(name, header, 1)
}

/// The code spans in a column of those tables, counted from 1.
fn column(name: &str, header: &str, number: usize) -> Names {
    let text = page(name);
    let tables = text.split("\n\n").filter(|it| it.starts_with(header));
    let cells = tables
        .flat_map(str::lines)
        .filter_map(|row| row.split('|').nth(number));
    let spans = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let keys: Names = spans.map(str::to_owned).collect();
    assert!(!keys.is_empty(), "docs/{name} has no table `{header}`");
    keys
}

fn texts(code: &str, is_wanted: impl Fn(&Literal) -> bool) -> Names {
    let wanted = literals(code).into_iter().filter(is_wanted);
    wanted.map(|it| it.text).collect()
}

fn is_snake_case(text: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '_';
    !text.is_empty() && text.chars().all(is_allowed)
}

fn is_camel_case(text: &str) -> bool {
    text.starts_with(char::is_uppercase) && text.chars().all(char::is_alphanumeric)
}

/// The words that the arms of a `match` return.
fn arms(code: &str) -> Names {
    texts(code, |it| it.follows("=>") && is_snake_case(&it.text))
}

#[track_caller]
fn assert_same(name: &str, listed: &Names, found: &Names) {
    let missing = Vec::from_iter(found.difference(listed));
    let stale = Vec::from_iter(listed.difference(found));
    assert!(
        missing.is_empty() && stale.is_empty(),
        "docs/{name} lacks {missing:?}, and lists {stale:?}, which the source lacks"
    );
}

#[track_caller]
fn assert_lists(name: &str, header: &str, found: &Names) {
    assert_same(name, &keys(name, header), found);
}

/// True if the message has the parts of the quote, between its `...`, in their order.
fn is_quoted(message: &str, quote: &str) -> bool {
    let mut parts = quote.split("...");
    let rest = parts.try_fold(message, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some()
}

fn quotes() -> Names {
    let pages = QUOTING.iter();
    pages.flat_map(|it| keys(it, "| Message |")).collect()
}

#[test]
fn each_cause_of_a_path_is_listed() {
    let code = read(&["netmanager/table/src/path.rs"]);
    let causes = arms(item(&code, "impl PathCause"));
    assert_lists("network.md", "| Cause |", &causes);
}

#[test]
fn each_drop_reason_is_listed() {
    let code = read(&["ebpf/common/src/reason.rs"]);
    let reasons = texts(item(&code, "\nreasons! {"), |_| true);
    assert_lists("datapath.md", "| Reason |", &reasons);
}

#[test]
fn each_condition_has_a_meaning_and_a_remedy() {
    let code = read(&["control/core/planner/src/health/condition.rs"]);
    let codes = arms(item(&code, "impl Code"));
    assert_lists("conditions.md", "| Code | Meaning |", &codes);
    assert_lists("conditions.md", "| Code | What to do |", &codes);
}

#[test]
fn each_phase_of_an_instance_is_listed() {
    let code = read(&["control/core/model/src/report.rs"]);
    let lines = item(&code, "pub enum Phase").lines();
    let variants = lines.filter_map(|it| it.trim().strip_suffix(','));
    let phases = variants.filter(|it| is_camel_case(it));
    let listed = keys("messages.md", "| Phase |");
    assert_same(
        "messages.md",
        &listed.iter().map(|it| it.replace('_', "")).collect(),
        &phases.map(str::to_lowercase).collect(),
    );
}

#[test]
fn each_reason_of_an_event_is_listed() {
    let code = read(&[
        "control/core/planner/src/events.rs",
        "control/core/planner/src/events",
    ]);
    // `UNHEALTHY` is a mark of the observer, and no event.
    let reasons = texts(&code, |it| {
        is_snake_case(&it.text) && !it.follows("rename_all =") && it.constant() != Some("UNHEALTHY")
    });
    assert_lists("events.md", "| Reason |", &reasons);
}

#[test]
fn each_reason_of_a_kubernetes_event_is_listed() {
    let code = read(&["control/agent/kubernetes/src"]);
    // A warning is made at once, or its reason is kept with its text until then.
    let uses = |name: &str| [format!("Warn({name},"), format!("=> ({name},")];
    let is_used = |name: &str| uses(name).iter().any(|it| code.contains(it));
    let reasons = texts(&code, |it| {
        let is_reason = it.is_passed_to(&["Warn", "Inform", "warn"]);
        is_camel_case(&it.text) && (is_reason || it.constant().is_some_and(is_used))
    });
    assert_lists("kubernetes/events.md", "| Reason | On |", &reasons);
}

#[test]
fn each_reason_of_a_kubernetes_condition_is_listed() {
    let reasons = |path| {
        let all = literals(&read(&[path]));
        let is_status = |it: &Literal| ["True", "False", "Unknown"].contains(&it.text.as_str());
        let pairs = all.iter().zip(&all[1..]);
        let pairs = pairs.filter(|(status, next)| is_status(status) && next.follows(","));
        let texts = pairs.map(|(_, reason)| reason.text.clone());
        texts.filter(|it| is_camel_case(it)).collect::<Names>()
    };
    let mut of_exports =
        reasons("control/agent/kubernetes/src/controller/multicluster/conditions.rs");
    let merging = read(&["control/core/state/src/declared/multicluster.rs"]);
    let fields = texts(&merging, |it| it.follows("(") && is_camel_case(&it.text));
    of_exports.extend(fields.iter().map(|it| format!("{it}Conflict")));
    assert_lists(
        "kubernetes/events.md",
        "| Reason | Condition |",
        &of_exports,
    );

    let of_goals = reasons("control/agent/kubernetes/src/controller/goals.rs");
    assert!(of_goals.contains("Running"), "{of_goals:?}");
    let text = page("kubernetes.md");
    for reason in of_goals {
        let is_listed = text.contains(&format!("`{reason}`"));
        assert!(is_listed, "docs/kubernetes.md lacks {reason}");
    }
}

#[test]
fn each_status_of_the_api_is_listed() {
    let code = read(&["control/lead/access/src/problem.rs"]);
    let uses = code.split("StatusCode::").skip(1);
    let names = uses.filter_map(|it| it.split(|it: char| !it.is_uppercase() && it != '_').next());
    let listed = keys("api.md", "| Status |");
    let phrases = listed.iter().filter_map(|it| it.split_once(' '));
    let constants = phrases.map(|(_, phrase)| phrase.to_uppercase().replace(' ', "_"));
    assert_same(
        "api.md",
        &constants.collect(),
        &names.map(str::to_owned).collect(),
    );
}

#[test]
fn each_exit_code_and_cni_code_is_listed() {
    let numbers = |code: &str, marker: &str| {
        let rests = code.split(marker).skip(1);
        let numbers = rests.filter_map(|it| it.split([',', ';']).next()?.parse::<u32>().ok());
        numbers.map(|it| it.to_string()).collect::<Names>()
    };
    let mut exits = numbers(&read(&["control/src/lib.rs"]), ": u8 = ");
    // Those of the standard library and of clap.
    exits.extend(["0", "1", "2"].map(str::to_owned));
    assert_lists("messages.md", "| Exit code |", &exits);

    let code = read(&["cni/src/error.rs"]);
    let codes = numbers(item(&code, "pub fn code("), "=> ");
    assert_lists("cni.md", "| Code |", &codes);
}

#[test]
fn each_variable_is_listed() {
    let is_name = |text: &str| text.chars().all(|it| it.is_ascii_uppercase() || it == '_');
    let mut found = texts(&read(&PRODUCT), |it| {
        let is_own = it
            .text
            .strip_prefix("WEFT_")
            .is_some_and(|it| !it.is_empty());
        let is_for_developers = it.text.starts_with("WEFT_TEST_") || it.is_passed_to(&["env!"]);
        is_name(&it.text) && !is_for_developers && (is_own || it.is_passed_to(&["var", "var_os"]))
    });
    // It stands for the variables of links, whose names are made at run time.
    found.insert("WEFT_NAME_POLICY_ADDR".to_owned());
    // Libraries and loops read further variables of other programs, so only Weft's own can be found stale.
    let mut listed = keys("variables.md", "| Variable |");
    listed.retain(|it| it.starts_with("WEFT_") || found.contains(it));
    assert_same("variables.md", &listed, &found);
}

#[test]
fn each_sysctl_that_weft_sets_is_listed() {
    // The lab sets further ones, but only in its own namespaces.
    let code = read(&["cni", "control/agent", "control/src", "netmanager"]);
    let paths = texts(&code, |it| {
        it.text.starts_with("ipv4/")
            || it.text.starts_with("ipv6/")
            || it.is_passed_to(&["set_sysctl"])
            || it.is_passed_to(&["write"]) && it.text.starts_with("/proc/sys/")
    });
    let last_parts = |names: &Names| {
        let parts = names.iter().filter_map(|it| it.rsplit(['/', '.']).next());
        let parts = parts.filter(|it| is_snake_case(it));
        parts.map(str::to_owned).collect::<Names>()
    };
    let mut found = last_parts(&paths);
    // It only gets its own value back.
    found.remove("force_forwarding");
    let listed = last_parts(&keys("network.md", "| Sysctl |"));
    assert_same("network.md", &listed, &found);
}

#[test]
fn each_quoted_message_is_in_the_source() {
    let messages = texts(&read(&PRODUCT), |_| true);
    let mut stale = quotes();
    stale.extend(column("messages.md", "| Code | Message |", 2));
    stale.retain(|quote| !messages.iter().any(|it| is_quoted(it, quote)));
    assert!(stale.is_empty(), "the source has none of {stale:#?}");
}

#[test]
fn each_cause_of_an_event_is_quoted() {
    let lists = [
        (
            "control/core/state/src/applications",
            "Display for MoveCause",
        ),
        (
            "control/core/state/src/applications",
            "Display for ScaleCause",
        ),
        ("netmanager/table/src", "Display for Ejection"),
    ];
    let quotes = quotes();
    for (path, head) in lists {
        let mut messages = texts(item(&read(&[path]), head), |it| {
            it.follows("=>") && it.text.contains(' ')
        });
        assert!(!messages.is_empty(), "`{head}` has no messages");
        messages.retain(|message| !quotes.iter().any(|it| is_quoted(message, it)));
        assert!(
            messages.is_empty(),
            "none of {QUOTING:?} quotes {messages:#?}"
        );
    }
}
