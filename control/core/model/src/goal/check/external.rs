//! Validates `externalName` and `addresses`.

use std::net::IpAddr;

use super::Check;
use crate::{
    goal::external::{self, External, MAX_ADDRESSES},
    goal::{
        Constraints, Runtime, Service, Writers,
        document::{ServiceDoc, SpecDoc, Text},
        fleet::has_placeholder,
    },
};

impl ServiceDoc {
    pub(super) fn is_external(&self) -> bool {
        self.external_name.is_some() || !self.addresses.is_empty()
    }
}

impl Check {
    /// Gives a checked service its target, and refuses the fields of a program.
    pub(super) fn external(
        &mut self,
        path: &str,
        (spec, document): (&SpecDoc, &ServiceDoc),
        service: &mut Service,
    ) {
        let line = document.name.referenced.line();
        let is_templated = |it: &Text| spec.fleet.is_some() && has_placeholder(&it.value);
        let target = match (&document.external_name, &document.addresses[..]) {
            (None, []) => return,
            // A member tells a name from addresses once it has its values.
            (Some(name), []) if is_templated(name) => Some(External::Name(name.value.clone())),
            (None, all) if all.iter().any(is_templated) => Some(External::Name(
                Vec::from_iter(all.iter().map(|it| &*it.value)).join(","),
            )),
            (Some(name), []) => self.external_name(&format!("{path}.externalName"), name),
            (None, all) => Some(self.addresses(&format!("{path}.addresses"), all)),
            _ => {
                return self.error(
                    path,
                    line,
                    "has externalName and addresses: keep one of them",
                );
            }
        };
        let own = &service.runtime;
        let allowed = Runtime {
            startup_s: own.startup_s,
            grace_s: own.grace_s,
            limits: own.limits,
            uncapped_memory: own.uncapped_memory,
            arch: own.arch.clone(),
            node_selector: own.node_selector.clone(),
            unprobed_ports: own.unprobed_ports.clone(),
            ..Runtime::default()
        };
        let has_program = *own != allowed
            || service.image.is_some()
            || !(service.command.is_empty()
                && service.env.is_empty()
                && service.backends.is_empty())
            || service.writers == Writers::One
            || service.any_port;
        for (is_wrong, message) in [
            (
                has_program,
                "a service with externalName or addresses runs no program: leave out image, command, env, probes, volumes, secrets, egress, writers, backends, anyPort and the settings of containers",
            ),
            (
                service.ports.is_empty(),
                "a service with externalName or addresses needs a port: add ports",
            ),
            (
                service.constraints == Constraints::default() && spec.fleet.is_none(),
                "a name or an address may mean another machine in another cluster: add constraints for those that reach the target, such as { cluster: plant }",
            ),
        ] {
            if is_wrong {
                self.error(path, line, message);
            }
        }
        service.runtime.external = target.map(Box::new);
    }

    fn external_name(&mut self, path: &str, text: &Text) -> Option<External> {
        if text.value.parse::<IpAddr>().is_ok() {
            let message = format!("{0} is an address: write addresses: [\"{0}\"]", text.value);
            self.error(path, text.referenced.line(), message);
        }
        let mut plain = text.clone();
        plain.value = text
            .value
            .strip_suffix('.')
            .unwrap_or(&text.value)
            .to_owned();
        self.host_name(path, &plain)?;
        Some(External::Name(text.value.to_ascii_lowercase()))
    }

    fn addresses(&mut self, path: &str, texts: &[Text]) -> External {
        let mut addresses = Vec::new();
        for text in self.at_most(path, texts, MAX_ADDRESSES) {
            let problem = match text.value.parse().map(|it| (it, external::refusal(it))) {
                Ok((address, None)) => {
                    addresses.push(address);
                    continue;
                }
                Ok((_, Some(problem))) => format!("{problem}: name the target's address in its LAN"),
                Err(_) => "is not an IP address: leave out a port or a prefix length, or write externalName for a name".to_owned(),
            };
            self.error(
                path,
                text.referenced.line(),
                format!("{:?} {problem}", text.value),
            );
        }
        External::Addresses(addresses)
    }
}
