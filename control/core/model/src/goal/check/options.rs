//! Validates a container's names, privileges, limits, devices and hooks.

use std::collections::{BTreeMap, BTreeSet};

use super::Check;
use crate::goal::{
    document::{ServiceDoc, Text, options::HookDoc},
    options::{
        ALL, CAPABILITIES, ContainerOptions, HOST_GATEWAY, Hook, HostAlias, SYSCTLS, ULIMITS, is_in,
    },
    size::MAX_OPTION_BYTES,
};

/// `HOST_NAME_MAX`, and the limit of a domain name.
const MAX_HOSTNAME_BYTES: usize = 64;
pub(super) const MAX_NAME_BYTES: usize = 253;

fn is_name(text: &str, most: usize) -> bool {
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"_.-".contains(&it);
    (1..=most).contains(&text.len()) && text.bytes().all(is_allowed)
}

impl Check {
    /// `taken` has the paths of the service's mounts.
    pub(super) fn options(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        taken: &mut BTreeMap<String, String>,
    ) -> Option<Box<ContainerOptions>> {
        let context = &document.security_context;
        let hostname = document.hostname.as_ref();
        let groups = context.supplemental_groups.iter();
        let options = ContainerOptions {
            hostname: hostname
                .map(|it| self.short_name((path, "hostname"), it, MAX_HOSTNAME_BYTES)),
            host_aliases: self.host_aliases(path, document),
            host_network: document.host_network,
            privileged: context.privileged,
            no_new_privileges: context.allow_privilege_escalation == Some(false),
            added_capabilities: self.capabilities((path, "add"), &context.capabilities.add),
            dropped_capabilities: self.capabilities((path, "drop"), &context.capabilities.drop),
            sysctls: self.sysctls(path, document),
            groups: groups
                .map(|it| {
                    self.short_name(
                        (path, "securityContext.supplementalGroups"),
                        it,
                        MAX_HOSTNAME_BYTES,
                    )
                })
                .collect(),
            ulimits: self.ulimits(path, document),
            devices: self.devices(path, document, taken),
            host_time_zone: document.host_time_zone,
            image_healthcheck: document.image_healthcheck,
            may_complete: document.may_complete,
            max_restarts: (document.max_restarts.as_ref())
                .and_then(|it| self.whole(&format!("{path}.maxRestarts"), it, 0..=u32::MAX.into())),
            tty: document.tty,
            stdin: document.stdin,
            init: document.init,
            post_start: self.hooks((path, "postStart"), document, &document.post_start),
            pre_stop: self.hooks((path, "preStop"), document, &document.pre_stop),
            unset_env: (document.unset_env.iter())
                .map(|it| self.short_name((path, "unsetEnv"), it, MAX_NAME_BYTES))
                .collect(),
            read_only_files: document.read_only_files,
        };
        let options = options.boxed()?;
        for (field, value) in options.fields() {
            let problem = match value.to_string().len() {
                _ if document.image.is_none() => {
                    "is only for containers: add image, or leave it out".to_owned()
                }
                bytes if bytes > MAX_OPTION_BYTES => {
                    format!("has {bytes} bytes, and the limit is {MAX_OPTION_BYTES}: list fewer")
                }
                _ => continue,
            };
            self.error(
                &format!("{path}.{field}"),
                document.name.referenced.line(),
                problem,
            );
        }
        if options.host_network {
            self.host_network(path, document, &options);
        }
        Some(options)
    }

    fn hooks(
        &mut self,
        (path, field): (&str, &str),
        service: &ServiceDoc,
        documents: &[HookDoc],
    ) -> Vec<Hook> {
        let mut hooks = Vec::new();
        for (i, document) in documents.iter().enumerate() {
            let path = format!("{path}.{field}[{i}]");
            let line = service.name.referenced.line();
            if document.command.is_empty() {
                self.error(&format!("{path}.command"), line, "is empty: name a program");
            }
            self.arguments(&format!("{path}.command"), &document.command);
            for (name, value) in &document.env {
                if !is_name(name, MAX_NAME_BYTES) || value.value.contains('\0') {
                    let message = format!(
                        "{name:?} is not a valid variable: use letters, digits, '.', '-' and '_' in its name, and no NUL in its value"
                    );
                    self.error(&format!("{path}.env"), value.referenced.line(), message);
                }
            }
            let (user, dir) = (document.user.as_ref(), document.working_dir.as_ref());
            let env = document.env.iter();
            hooks.push(Hook {
                command: document.command.iter().map(|it| it.value.clone()).collect(),
                user: user.and_then(|it| self.user(&format!("{path}.user"), it)),
                working_dir: dir.and_then(|it| self.absolute(&format!("{path}.workingDir"), it)),
                env: env.map(|it| (it.0.clone(), it.1.value.clone())).collect(),
            });
        }
        hooks
    }

    /// Refuses the fields that act on a network of the container's own.
    fn host_network(&mut self, path: &str, document: &ServiceDoc, options: &ContainerOptions) {
        let mut probes = document.readiness.iter().chain(&document.liveness);
        let conflicts = [
            ("ports", !document.ports.is_empty()),
            (
                "a probe other than exec",
                probes.any(|it| it.exec.is_none()),
            ),
            (
                "egress",
                document
                    .egress
                    .as_ref()
                    .is_some_and(|it| !it.value.eq_ignore_ascii_case("host")),
            ),
            (
                "a sysctl of the network",
                options.sysctls.keys().any(|it| it.starts_with("net.")),
            ),
        ];
        for (what, _) in conflicts.iter().filter(|it| it.1) {
            let message = format!(
                "excludes {what}, since the container has no network of its own: leave one of them out"
            );
            self.error(
                &format!("{path}.hostNetwork"),
                document.name.referenced.line(),
                message,
            );
        }
    }

    fn refuse_text(&mut self, path: &str, text: &Text, problem: &str) {
        self.error(
            path,
            text.referenced.line(),
            format!("{:?} {problem}", text.value),
        );
    }

    pub(super) fn short_name(
        &mut self,
        (path, field): (&str, &str),
        text: &Text,
        most: usize,
    ) -> String {
        if !is_name(&text.value, most) {
            let problem =
                format!("is not a valid name: use 1 to {most} letters, digits, '.', '-' and '_'");
            self.refuse_text(&format!("{path}.{field}"), text, &problem);
        }
        text.value.clone()
    }

    fn host_aliases(&mut self, path: &str, document: &ServiceDoc) -> Vec<HostAlias> {
        let mut aliases = Vec::new();
        for (i, alias) in document.host_aliases.iter().enumerate() {
            let (path, ip) = (
                format!("{path}.hostAliases[{i}]"),
                alias.ip.value.parse().ok(),
            );
            if ip.is_none() && alias.ip.value != HOST_GATEWAY {
                let problem = "is not an address: write one such as 192.0.2.7, or host-gateway";
                self.refuse_text(&format!("{path}.ip"), &alias.ip, problem);
            }
            if alias.hostnames.is_empty() {
                self.refuse_text(
                    &format!("{path}.hostnames"),
                    &alias.ip,
                    "has no name: give it one",
                );
            }
            let names = alias.hostnames.iter();
            let hostnames = names
                .map(|it| self.short_name((&path, "hostnames"), it, MAX_NAME_BYTES))
                .collect();
            aliases.push(HostAlias { ip, hostnames });
        }
        aliases
    }

    fn capabilities(&mut self, (path, field): (&str, &str), texts: &[Text]) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for text in texts {
            let name = text.value.to_ascii_uppercase();
            let name = name.strip_prefix("CAP_").unwrap_or(&name);
            if name != ALL && !is_in(CAPABILITIES, name) {
                let problem =
                    "is not a capability: write one of capabilities(7), such as NET_ADMIN, or ALL";
                self.refuse_text(
                    &format!("{path}.securityContext.capabilities.{field}"),
                    text,
                    problem,
                );
            }
            names.insert(name.to_owned());
        }
        names
    }

    fn sysctls(&mut self, path: &str, document: &ServiceDoc) -> BTreeMap<String, String> {
        let mut sysctls = BTreeMap::new();
        for (i, sysctl) in document.security_context.sysctls.iter().enumerate() {
            let path = format!("{path}.securityContext.sysctls[{i}]");
            let (name, value) = (&sysctl.name.value, &sysctl.value.value);
            let is_own = SYSCTLS.iter().any(|it| name.starts_with(it));
            if !is_own || !is_name(name, MAX_NAME_BYTES) || name.split('.').any(str::is_empty) {
                let problem = format!(
                    "is not a sysctl of a container: set it on the host, or use one that begins with {}",
                    SYSCTLS.join(", ")
                );
                self.refuse_text(&format!("{path}.name"), &sysctl.name, &problem);
            } else if value.is_empty() || value.contains(['\0', '\n']) {
                self.refuse_text(
                    &format!("{path}.value"),
                    &sysctl.value,
                    "is not a value: write one line",
                );
            } else if sysctls.insert(name.clone(), value.clone()).is_some() {
                self.refuse_text(
                    &format!("{path}.name"),
                    &sysctl.name,
                    "is set twice: keep one of them",
                );
            }
        }
        sysctls
    }

    fn ulimits(&mut self, path: &str, document: &ServiceDoc) -> BTreeMap<String, (i64, i64)> {
        let mut ulimits = BTreeMap::new();
        for (i, ulimit) in document.ulimits.iter().enumerate() {
            let path = format!("{path}.ulimits[{i}]");
            let (soft, hard) = (
                ulimit.soft.value,
                ulimit.hard.as_ref().unwrap_or(&ulimit.soft).value,
            );
            let problem = if !is_in(ULIMITS, &ulimit.name.value) {
                format!("is not a limit: use one of {ULIMITS}")
            } else if soft.min(hard) < -1 || soft.cast_unsigned() > hard.cast_unsigned() {
                format!(
                    "cannot be {soft} of at most {hard}: write 0 or more, or -1 for unlimited, with soft at most hard"
                )
            } else if ulimits
                .insert(ulimit.name.value.clone(), (soft, hard))
                .is_some()
            {
                "is set twice: keep one of them".to_owned()
            } else {
                continue;
            };
            self.refuse_text(&path, &ulimit.name, &problem);
        }
        ulimits
    }

    fn devices(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        taken: &mut BTreeMap<String, String>,
    ) -> BTreeMap<String, String> {
        let devices = document
            .devices
            .iter()
            .enumerate()
            .filter_map(|(i, device)| {
                let path = format!("{path}.devices[{i}]");
                let host_path = self.absolute(&format!("{path}.hostPath"), &device.host_path)?;
                let inside = device.path.as_ref().unwrap_or(&device.host_path);
                Some((
                    self.place(&format!("{path}.path"), inside, taken)?,
                    host_path,
                ))
            });
        devices.collect()
    }
}
