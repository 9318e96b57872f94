//! Validates the policies that links name.

use std::collections::BTreeMap;

use super::Check;
use crate::{
    goal::{PolicyName, Service, document::LinksDoc},
    name::{AppName, Name},
};

impl Check {
    /// Reports each link that names a policy which its callee in this application lacks.
    pub(super) fn link_policies(
        &mut self,
        app: &AppName,
        links: &LinksDoc,
        services: &BTreeMap<Name, Service>,
    ) {
        let own = format!("{app}/");
        for (i, link) in links.written() {
            let to = link.to.value.strip_prefix(&own).unwrap_or(&link.to.value);
            let callee = to.parse().ok().and_then(|to: Name| services.get(&to));
            let (Some(text), Some(callee)) = (&link.policy, callee) else {
                continue;
            };
            let named = PolicyName::try_from(text.value.to_ascii_lowercase());
            if named.is_ok_and(|policy| !callee.policies.contains(&policy)) {
                let offered: Vec<_> = callee.policies.iter().map(ToString::to_string).collect();
                let message = format!(
                    "{to} has no policy {}: add it to its policies, which are [{}]",
                    text.value,
                    offered.join(", ")
                );
                let path = format!("spec.links[{i}].policy");
                self.error(&path, text.referenced.line(), message);
            }
        }
    }
}
