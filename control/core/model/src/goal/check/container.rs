//! Validates the fields about containers and the nodes that run them.

use std::collections::BTreeMap;

use serde_saphyr::Spanned;

use super::Check;
use crate::{
    goal::{
        Runtime,
        document::ServiceDoc,
        runtime::{Egress, EgressWord},
        size::{MAX_CONSTRAINT_BYTES, MAX_LABELS, MAX_PULL_SECRETS},
    },
    name::Name,
};

/// The OCI's names, then those of `uname -m`.
const ARCHITECTURES: [(&str, &str); 9] = [
    ("amd64", "amd64"),
    ("arm64", "arm64"),
    ("arm", "arm"),
    ("386", "386"),
    ("ppc64le", "ppc64le"),
    ("riscv64", "riscv64"),
    ("s390x", "s390x"),
    ("x86_64", "amd64"),
    ("aarch64", "arm64"),
];

impl Check {
    /// The service's `command` or `entrypoint`. Checks its `args` too, which count towards the same limit.
    pub(super) fn program(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        env: &BTreeMap<String, String>,
    ) -> Vec<String> {
        let line = document.name.referenced.line();
        let (field, words) = match &document.entrypoint {
            Some(words) => (format!("{path}.entrypoint"), words),
            None => (format!("{path}.command"), &document.command),
        };
        if document.entrypoint.is_some() && words.is_empty() {
            let message = "is empty: name the program to run, or leave it out for the image's own";
            self.error(&field, line, message);
        }
        if let (Some(_), Some(first)) = (&document.entrypoint, document.command.first()) {
            let message = "command and entrypoint exclude each other: write the arguments of the entrypoint as args";
            self.error(&format!("{path}.command"), first.referenced.line(), message);
        }
        let args = format!("{path}.args");
        self.arguments(&args, &document.args);
        let whole = if words.is_empty() && !document.args.is_empty() {
            &args
        } else {
            &field
        };
        let command = self.words(&field, words);
        self.exec_size(whole, words.iter().chain(&document.args), env);
        command
    }

    /// The runtime settings about containers and nodes; all others have their defaults.
    pub(super) fn container(&mut self, path: &str, document: &ServiceDoc) -> Runtime {
        let in_image = self.needs_image(path, document);
        let egress = document.egress.as_ref().and_then(|text| {
            let words = [
                ("host", EgressWord::Host),
                ("none", EgressWord::None),
                ("all", EgressWord::All),
            ];
            self.word(&format!("{path}.egress"), text, &words)
        });
        let arch = document.constraints.arch.0.iter();
        let field = format!("{path}.constraints.arch");
        let arch = arch.filter_map(|text| self.word(&field, text, &ARCHITECTURES));
        Runtime {
            arch: arch.map(str::to_owned).collect(),
            args: document.args.iter().map(|it| it.value.clone()).collect(),
            in_image,
            read_only_root: document.read_only_root,
            image_pull_secrets: self.pull_secrets(path, document),
            egress: if egress == Some(EgressWord::None) {
                Egress::None
            } else {
                Egress::Host
            },
            reaches_metadata: egress == Some(EgressWord::All),
            node_selector: self.node_selector(path, document),
            pod_template: self.pod_template(path, document),
            ..Runtime::default()
        }
    }

    /// Returns true if the service has a field that only containers have. Each is an error without `image`.
    fn needs_image(&mut self, path: &str, document: &ServiceDoc) -> bool {
        let has_logins = !document.image_pull_secrets.is_empty();
        let fields = [
            (
                "entrypoint",
                document.entrypoint.is_some(),
                "write command for a program of the host",
            ),
            (
                "args",
                !document.args.is_empty(),
                "append the arguments to command",
            ),
            ("readOnlyRoot", document.read_only_root, "leave it out"),
            ("imagePullSecrets", has_logins, "leave it out"),
            (
                "podTemplate",
                document.pod_template.is_some(),
                "leave it out",
            ),
        ];
        let used: Vec<_> = fields.iter().filter(|(_, is_used, _)| *is_used).collect();
        for (field, _, way_out) in used.iter().filter(|_| document.image.is_none()) {
            let message = format!("is only for containers: add image, or {way_out}");
            self.error(
                &format!("{path}.{field}"),
                document.name.referenced.line(),
                message,
            );
        }
        !used.is_empty()
    }

    fn pull_secrets(&mut self, path: &str, document: &ServiceDoc) -> Vec<Name> {
        let (path, items) = (
            format!("{path}.imagePullSecrets"),
            &document.image_pull_secrets,
        );
        if let Some(extra) = items.get(MAX_PULL_SECRETS) {
            let message = format!(
                "has {} entries, and the limit is {MAX_PULL_SECRETS}: put the logins into one config.json",
                items.len()
            );
            self.error(&path, extra.referenced.line(), message);
        }
        let mut names = Vec::new();
        for (i, item) in items.iter().enumerate().take(MAX_PULL_SECRETS) {
            let text = Spanned::new(item.value.0.clone(), item.referenced, item.defined);
            let name = self.parse(&format!("{path}[{i}]"), &text);
            names.extend(name.filter(|name| !names.contains(name)));
        }
        names
    }

    fn node_selector(&mut self, path: &str, document: &ServiceDoc) -> BTreeMap<String, String> {
        let labels = &document.node_selector;
        let bytes = labels.iter().map(|(key, value)| key.len() + value.len());
        for (amount, unit, most) in [
            (labels.len(), "entries", MAX_LABELS),
            (bytes.sum(), "bytes", MAX_CONSTRAINT_BYTES),
        ] {
            if amount > most {
                let message = format!(
                    "has {amount} {unit}, and the limit is {most}: give the nodes that fit one label in common, and require that label"
                );
                self.error(
                    &format!("{path}.nodeSelector"),
                    document.name.referenced.line(),
                    message,
                );
            }
        }
        labels.clone()
    }
}
