//! Validates probes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, runtime::LONGEST};
use crate::{
    goal::{
        Port, Protocol,
        document::{HeaderDoc, PortDoc, ProbeDoc, Text, Time, Whole},
        runtime::{Probe, ProbeCheck},
    },
    text::listed,
};

/// The target ports of TCP that only ports with `readiness: false` lead to.
pub(super) fn unprobed_ports(documents: &[PortDoc], ports: &[Port]) -> BTreeSet<u16> {
    let targets = |is_probed: bool| -> BTreeSet<u16> {
        let tcp = documents
            .iter()
            .zip(ports)
            .filter(|(_, it)| it.protocol == Protocol::Tcp);
        let meant = tcp.filter(|(it, _)| it.readiness.unwrap_or(true) == is_probed);
        meant.map(|(_, it)| it.target_port).collect()
    };
    &targets(false) - &targets(true)
}

impl Check {
    pub(super) fn probe(
        &mut self,
        path: &str,
        document: &ProbeDoc,
        ports: &[Port],
        env: &BTreeMap<String, String>,
    ) -> Option<Probe> {
        let ProbeDoc {
            http_get,
            tcp_socket,
            exec,
            grpc,
            ..
        } = document;
        let check = match (http_get, tcp_socket, exec, grpc) {
            (Some(http), None, None, None) => {
                let target = match &http.path {
                    Some(text) => self.request_path(&format!("{path}.httpGet.path"), text),
                    None => Some("/".to_owned()),
                };
                let port = self.probed_port(&format!("{path}.httpGet.port"), &http.port, ports);
                let headers =
                    self.headers(&format!("{path}.httpGet.httpHeaders"), &http.http_headers);
                target.zip(port).map(|(path, port)| ProbeCheck::Http {
                    path,
                    port,
                    headers,
                })
            }
            (None, Some(tcp), None, None) => self
                .probed_port(&format!("{path}.tcpSocket.port"), &tcp.port, ports)
                .map(|port| ProbeCheck::Tcp { port }),
            (None, None, None, Some(grpc)) => {
                let service = grpc.service.clone().unwrap_or_default();
                self.probed_port(&format!("{path}.grpc.port"), &grpc.port, ports)
                    .map(|port| ProbeCheck::Grpc { port, service })
            }
            (None, None, Some(exec), None) => {
                let field = format!("{path}.exec.command");
                if exec.command.is_empty() {
                    self.error(&field, 0, "is empty: name the program to run");
                }
                let command = self.command(&field, &exec.command, env);
                Some(ProbeCheck::Exec { command })
            }
            _ => {
                self.error(
                    path,
                    0,
                    "give exactly one of httpGet, tcpSocket, grpc and exec",
                );
                None
            }
        };
        let mut seconds = |field: &str, time: &Option<Time>, least: u32, usual: u32| match time {
            Some(time) => self.seconds(&format!("{path}.{field}"), time, least..=LONGEST),
            None => Some(usual),
        };
        let initial_delay_s = seconds("initialDelaySeconds", &document.initial_delay_seconds, 0, 0);
        let period_s = seconds("periodSeconds", &document.period_seconds, 1, 10);
        let timeout_s = seconds("timeoutSeconds", &document.timeout_seconds, 1, 1);
        let mut count = |field: &str, number: &Option<Whole>, usual: u32| match number {
            Some(number) => self.whole(&format!("{path}.{field}"), number, 1..=LONGEST.into()),
            None => Some(usual),
        };
        let failure_threshold = count("failureThreshold", &document.failure_threshold, 3);
        let success_threshold = count("successThreshold", &document.success_threshold, 1);
        Some(Probe {
            check: check?,
            initial_delay_s: initial_delay_s?,
            period_s: period_s?,
            timeout_s: timeout_s?,
            failure_threshold: failure_threshold?,
            success_threshold: success_threshold?,
        })
    }

    /// The instance's own port: a number, or the target of a declared one.
    fn probed_port(&mut self, path: &str, text: &Text, ports: &[Port]) -> Option<u16> {
        if let Some(port) = ports.iter().find(|port| port.name.as_str() == text.value) {
            return Some(port.target_port);
        }
        let number = text.value.parse().ok().filter(|port| *port > 0);
        if number.is_none() {
            let names = ports.iter().map(|port| port.name.as_str());
            let message = format!(
                "{:?} is not a valid port: use 1 to 65535 or the name of a declared one ({})",
                text.value,
                listed(names)
            );
            self.error(path, text.referenced.line(), message);
        }
        number
    }

    /// A path that is valid in an HTTP request line.
    fn request_path(&mut self, path: &str, text: &Text) -> Option<String> {
        let is_path =
            text.value.starts_with('/') && text.value.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_path {
            let message = format!(
                "{:?} is not a valid HTTP path: begin with '/' and escape spaces as %20",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        is_path.then(|| text.value.clone())
    }

    /// RFC 9110, sections 5.1 and 5.5.
    fn headers(&mut self, path: &str, documents: &[HeaderDoc]) -> Vec<(String, String)> {
        let is_token = |it: u8| it.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&it);
        for (i, HeaderDoc { name, value }) in documents.iter().enumerate() {
            if name.value.is_empty() || !name.value.bytes().all(is_token) {
                let message = format!(
                    "{:?} is not a valid header name: use letters, digits and -",
                    name.value
                );
                self.error(
                    &format!("{path}[{i}].name"),
                    name.referenced.line(),
                    message,
                );
            }
            if value
                .value
                .bytes()
                .any(|it| it.is_ascii_control() && it != b'\t')
            {
                let message = "has a line break or another control character: remove it";
                self.error(
                    &format!("{path}[{i}].value"),
                    value.referenced.line(),
                    message,
                );
            }
        }
        let pair = |it: &HeaderDoc| (it.name.value.clone(), it.value.value.clone());
        documents.iter().map(pair).collect()
    }
}
