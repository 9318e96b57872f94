//! The tables of `weft top`: calls by service and instance, and resources by node.

use control_api::http::{InstanceLoad, List, NodeUsage, Responses, ServiceLoad};
use control_model::goal::{Bytes, Cpu};

use super::{
    table::{or_dash, table, with_caveats},
    units::{counted, rounded},
};

const HEADER: [&str; 8] = [
    "NAME", "CLUSTER", "CALLS/S", "FAILED", "MEDIAN", "P99", "WAITING", "STATUS",
];

pub(crate) fn top_nodes(nodes: &List<NodeUsage>) -> String {
    let header = [
        "NODE",
        "INSTANCES",
        "CPU",
        "REQUESTED",
        "USED",
        "MEMORY",
        "REQUESTED",
        "USED",
    ];
    let rows = nodes.items.iter().map(|it| {
        let cpu = [
            Some(it.node.cpu_milli),
            Some(it.cpu_requested_milli),
            it.cpu_used_milli,
        ];
        let memory = [
            Some(it.node.memory_bytes),
            Some(it.memory_requested_bytes),
            it.memory_used_bytes,
        ];
        let mut row = vec![
            format!("{}/{}", it.node.cluster, it.node.name),
            it.instances.to_string(),
        ];
        row.extend(cpu.map(|it| or_dash(it.map(Cpu::milli))));
        row.extend(memory.map(|it| or_dash(it.map(|it| Bytes::new(it).rounded()))));
        row
    });
    with_caveats(table(&header, rows), nodes)
}

pub(crate) fn top(loads: &List<ServiceLoad>) -> String {
    let rows = loads.items.iter().flat_map(|load| {
        let degraded = load
            .degraded
            .as_ref()
            .map(|it| format!("degraded: {}", it.text));
        let status = degraded
            .into_iter()
            .chain(unmeasured(load.responses).map(str::to_owned));
        let waiting = load.instances.iter().map(|it| u64::from(it.waiting)).sum();
        let mut total = row(
            [load.service.clone(), "-".to_owned()],
            load.responses,
            waiting,
            status,
        );
        if load.is_offline && load.responses.is_none() {
            total[2..].fill("-".to_owned());
            total[HEADER.len() - 1] = "offline".to_owned();
        }
        [total]
            .into_iter()
            .chain(load.instances.iter().map(instance))
    });
    let text = match loads.items.is_empty() {
        true => "nothing there".to_owned(),
        false => table(&HEADER, rows),
    };
    with_caveats(text, loads)
}

fn instance(it: &InstanceLoad) -> Vec<String> {
    let ejections = it.ejections.iter().map(|it| {
        let nodes = counted(it.nodes as usize, "node");
        format!("ejected by {nodes}: {}", it.reason.text)
    });
    let spills = it.spills.iter().map(|it| {
        let nodes = counted(it.nodes as usize, "node");
        format!("calls spill on {nodes}: {}", it.reason.text)
    });
    let status = ejections.chain(spills);
    let names = [it.slot.clone(), or_dash(it.cluster.as_ref())];
    row(names, it.responses, it.waiting.into(), status)
}

fn row(
    names: [String; 2],
    responses: Option<Responses>,
    waiting: u64,
    status: impl Iterator<Item = String>,
) -> Vec<String> {
    let calls = rounded(responses.map_or(0, |it| it.milli_calls_s), 3);
    let status = status.reduce(|all, it| format!("{all}; {it}"));
    let last = [waiting.to_string(), or_dash(status)];
    [&names[..], &[calls], &outcomes(responses), &last].concat()
}

/// The note on figures that would mislead without it.
pub(super) fn unmeasured(responses: Option<Responses>) -> Option<&'static str> {
    match responses? {
        it if it.is_untimed => Some("calls are round trips; error responses not measured"),
        it => it.is_opaque.then_some("error responses not measured"),
    }
}

/// The cells for failures, the median and the 99th percentile.
pub(super) fn outcomes(responses: Option<Responses>) -> [String; 3] {
    let failed = responses.and_then(|it| {
        it.milli_failures_s
            .saturating_mul(1_000)
            .checked_div(it.milli_calls_s)
    });
    let time = |us: Option<u64>| match responses.is_some_and(|it| it.is_untimed) {
        // It has two words like a time, so scripts find the later columns.
        true => "not measured".to_owned(),
        false => or_dash(us.map(|us| format!("{} ms", rounded(us, 3)))),
    };
    [
        or_dash(failed.map(|permille| format!("{}%", rounded(permille, 1)))),
        time(responses.and_then(|it| it.median_us)),
        time(responses.and_then(|it| it.p99_us)),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn rows(load: &Value) -> Vec<String> {
        let list = json!({ "items": [load], "index": 1, "stale": false });
        let text = super::top(&serde_json::from_value(list).unwrap());
        let words = |it: &str| Vec::from_iter(it.split_whitespace()).join(" ");
        text.lines().skip(1).map(words).collect()
    }

    #[test]
    fn a_service_is_followed_by_its_instances_and_their_ejections() {
        let responses = json!({ "milli_calls_s": 20_000, "milli_failures_s": 2_500, "median_us": 1_200, "p99_us": 2_000_000 });
        let ejections =
            json!([{ "reason": { "code": "silent", "text": "it does not respond" }, "nodes": 2 }]);
        let load = json!({
            "service": "a/b/c", "responses": responses,
            "degraded": { "code": "failing_calls", "text": "12% of its calls fail" },
            "instances": [
                { "slot": "a/b/c#0", "epoch": 1, "cluster": "fog", "waiting": 3, "responses": responses },
                { "slot": "a/b/c#1", "epoch": 2, "waiting": 0, "ejections": ejections },
            ],
        });
        assert_eq!(
            rows(&load),
            [
                "a/b/c - 20 12.5% 1.2 ms 2000 ms 3 degraded: 12% of its calls fail",
                "a/b/c#0 fog 20 12.5% 1.2 ms 2000 ms 3 -",
                "a/b/c#1 - 0 - - - 0 ejected by 2 nodes: it does not respond",
            ]
        );
    }

    #[test]
    fn unmeasured_figures_and_the_reasons_for_spills_are_named() {
        let spills = json!([{ "reason": { "code": "slow", "text": "why" }, "nodes": 1 }]);
        let mut load = json!({
            "service": "a/b/c",
            "responses": { "milli_calls_s": 4_000, "milli_failures_s": 0, "is_opaque": true },
            "instances": [{ "slot": "a/b/c#0", "epoch": 1, "waiting": 2, "spills": spills }],
        });
        assert_eq!(
            rows(&load),
            [
                "a/b/c - 4 0% - - 2 error responses not measured",
                "a/b/c#0 - 0 - - - 2 calls spill on 1 node: why"
            ]
        );
        load["responses"]["is_untimed"] = json!(true);
        assert_eq!(
            rows(&load)[0],
            "a/b/c - 4 0% not measured not measured 2 calls are round trips; error responses not measured"
        );
    }
}
