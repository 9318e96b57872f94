//! The step `read NAMESPACE`: a deployer of that restricted namespace calls every reading route of the OpenAPI document.
//!
//! The oracle `secrets` demands that no answer has a secret's marker or the name of another namespace.

use std::sync::LazyLock;

use control_model::secret;
use http::Method;
use serde_json::Value;
use weft_identity::Access;

use super::{
    Checked,
    mesh::Mesh,
    secrets::{MARKER, NAMESPACES},
};
use crate::{
    clients::{json_post, request},
    host::{LEADS, agent_host, cluster_name},
    worker::node_name,
};

pub(super) const OPENAPI: &str = include_str!("../../../../../docs/openapi.json");
/// The only reading route that takes a body.
const PLAN: &str = "/v1/plan";
const WATCHED: [&str; 6] = [
    "applications",
    "services",
    "bindings",
    "clusters",
    "nodes",
    "migrations",
];
/// The application and a service of each of [`NAMESPACES`].
const SERVICES: [(&str, &str); 3] = [("app", "db"), ("other", "api"), ("vault", "api")];
/// The time in which every lead applies a restriction, milliseconds.
const REPLICATION: u64 = 200;

/// Each path, with the other namespace that it names, if any.
fn paths(own: &str) -> Vec<(String, Option<&'static str>)> {
    static DOCUMENT: LazyLock<Value> =
        LazyLock::new(|| serde_json::from_str(OPENAPI).expect("it is JSON"));
    let mut paths = vec![(PLAN.to_owned(), None)];
    let routes = DOCUMENT["paths"].as_object().into_iter().flatten();
    // The document itself has examples.
    for (route, it) in routes.filter(|it| it.0.starts_with("/v1/") && it.1["get"].is_object()) {
        let mut parameters = it["get"]["parameters"].as_array().into_iter().flatten();
        // Other code answers for a page.
        if parameters.any(|it| it["name"] == "limit") && !route.contains('{') {
            paths.push((format!("{route}?limit=100"), None));
        }
        if route.contains("{kind}") {
            paths.extend(WATCHED.map(|it| (route.replace("{kind}", it), None)));
        } else if route.contains("{namespace}") {
            for (namespace, (application, service)) in NAMESPACES.into_iter().zip(SERVICES) {
                let path = route
                    .replace("{namespace}", namespace)
                    .replace("{application}", application)
                    .replace("{name}", application)
                    .replace("{service}", service)
                    .replace("{instance}", "0");
                paths.push((path, Some(namespace).filter(|it| *it != own)));
            }
        } else {
            let path = route
                .replace("{cluster}", &cluster_name(0))
                .replace("{name}", &cluster_name(0))
                .replace("{node}", &node_name(agent_host(LEADS, 0)));
            paths.push((path, None));
        }
    }
    paths
}

impl Mesh {
    /// Returns the number of answers that were no refusal.
    pub(super) fn read_as_deployer(&mut self, own: &str) -> Checked<u64> {
        // A lead that is cut off may not know of the restriction.
        let is_known = self.leads.len() == 1 || self.faults.is_calm(self.now);
        if !self.secrets.is_restricted(own) || !is_known {
            return Ok(0);
        }
        self.sleep(REPLICATION)?;
        let encoded = String::from(secret::Value::new(MARKER.as_bytes()));
        let mut successes = 0;
        for (path, named) in paths(own) {
            let mut request = match path.as_str() {
                PLAN => json_post(PLAN, "{}".to_owned()),
                _ => request(Method::GET, &path, String::new()),
            };
            request.extensions_mut().insert(Access::Deployer {
                namespaces: [own.to_owned()].into(),
            });
            // An armed fault may strike the lead meanwhile.
            let Some((status, body)) = self.exchange(0, request)? else {
                break;
            };
            let body = String::from_utf8_lossy(&body);
            let mut words = body.split(|it: char| !it.is_ascii_alphanumeric());
            // A refusal may repeat the request.
            let is_foreign =
                |it: &&str| NAMESPACES.contains(it) && *it != own && Some(*it) != named;
            let leak = if body.contains(MARKER) || body.contains(&encoded) {
                Some("a secret's value")
            } else {
                words
                    .find(is_foreign)
                    .or(named.filter(|_| status.is_success()))
            };
            if let Some(leak) = leak {
                return Err(format!(
                    "secrets: a deployer of {own}, which is restricted, reads {leak} in {path}: {body}"
                ));
            }
            successes += u64::from(status.is_success());
        }
        self.note(format_args!("  {successes} routes have answered"));
        Ok(successes)
    }
}
