//! The chart's network values, as Helm renders them.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{refuses, says};
use crate::kubernetes::testbed::Testbed;

const PROXY: &str = "proxy.httpsProxy=http://u:secret@proxy:3128,proxy.noProxy={10.0.0.0/8}";

fn render(bed: &Testbed, values: &str) -> Result<String> {
    bed.berlin.helm(&format!(
        "template weft daemonset/chart -n weft-system --set cluster=x,{values}"
    ))
}

/// Runs after the uninstall, because it adds a Node without a machine.
pub(super) fn show(bed: &Testbed) {
    bed.report.step("the chart's network values");
    bed.check("the values of 0.1.0 mean a relay and no proxy", || {
        let all = render(
            bed,
            "proxy=null,leads.relay=null,leads.resources=null,node.relays=null",
        )?;
        for word in ["--no-relay", "--relay", "PROXY"] {
            ensure!(!all.contains(word), "{word} is there");
        }
        Ok("")
    });
    bed.check("addresses, relays and the proxy reach their pods", || {
        for (values, wanted, count) in [
            (
                "leads.addresses={a.example:443,[2001:db8::1]:7}",
                "\"a.example:443,[2001:db8::1]:7\"",
                1,
            ),
            ("leads.relay.enabled=false", "--no-relay", 1),
            ("leads.relay.rate=1Gbps", "--relay-rate=1Gbps", 1),
            ("leads.relay.nodeRate=50Mbps", "--relay-node-rate=50Mbps", 1),
            ("node.relays={r.example:443}", "--relay=r.example:443", 1),
            (PROXY, "u:secret", 1),
            // Both DaemonSets; in a cluster that joins, the agent and the Job too.
            (PROXY, "$(WEFT_LEADS_SERVICE_HOST),10.0.0.0/8", 2),
            (&format!("join=x,{PROXY}"), "name: HTTPS_PROXY", 4),
        ] {
            let found = render(bed, values)?.matches(wanted).count();
            ensure!(found == count, "{values}: {wanted} is there {found} times");
        }
        refuses(render(bed, "leads.relay.rate=50MB"), "/leads/relay/rate")?;
        refuses(
            render(bed, "leads.addresses={a.example}"),
            "/leads/addresses/0",
        )
    });
    bed.check("without leads.addresses, an ExternalIP comes first in join strings", || {
        let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "cloud" }, "status": {
            "conditions": [{ "type": "Ready", "status": "True" }],
            "addresses": [{ "type": "ExternalIP", "address": "2001:db8::1" }],
        }});
        bed.berlin.kubectl_with("create -f -", &node.to_string())?;
        let all = render(bed, "leads.nodePort=30001 --dry-run=server")?;
        says(&all, "\"[2001:db8::1]:30001,$(HOST):30001\"").map(|()| "")
    });
}
