//! Everything is reached by each policy over both families.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Result, ensure};
use weft_rig::wait::wait;

use super::{
    catalog::{NGINX, POSTGRES, Packaging, REDIS, Software, TOMCAT},
    users::{USER, WITHIN},
};
use crate::demo::{
    load::LoadStats,
    mesh::{Mesh, socket, text, vip},
    report::Report,
};

const POLICIES: [&str; 3] = ["balanced", "closest", "sticky"];
/// Requests for each address.
const COUNT: usize = 12;
/// Timeout for a node to find the closest backend.
const MEASURED: Duration = Duration::from_secs(20);

/// Asks each by all of its addresses.
pub(super) fn show(mesh: &Mesh, report: &Report, packaging: Packaging) -> Result<()> {
    report.step("each is reached by balanced, closest and sticky, over IPv4 and IPv6");
    let services = mesh.get("services")?;
    for of in packaging.all() {
        let mut wrong = Vec::new();
        for policy in POLICIES {
            for family in [4, 6] {
                let asked =
                    vip(&services, of.service, policy, family).and_then(|at| ask(mesh, of, at));
                if let Err(error) = asked {
                    wrong.push(format!("{policy} IPv{family}: {error:#}"));
                }
            }
        }
        let claim = format!("{} answers by all six addresses", of.name);
        report.claim(
            &claim,
            if wrong.is_empty() {
                Ok("")
            } else {
                Err(wrong.join("; "))
            },
        );
    }
    Ok(())
}

/// Sends one request with the service's own client.
fn ask(mesh: &Mesh, of: &Software, at: IpAddr) -> Result<()> {
    if of == &NGINX || of == &TOMCAT {
        return servers(mesh, of, at).map(drop);
    }
    let host = at.to_string();
    let (question, answer) = if of == &REDIS {
        (["redis-cli", "-h", &host, "PING"], "PONG")
    } else {
        ensure!(of == &POSTGRES, "nobody knows how to ask {}", of.name);
        (["pg_isready", "-q", "-h", &host], "")
    };
    let output = mesh.say(USER, &question)?;
    ensure!(output.trim() == answer, "it answers {output:?}");
    Ok(())
}

/// The addresses of the instances that answer some requests.
fn servers(mesh: &Mesh, of: &Software, at: IpAddr) -> Result<BTreeSet<String>> {
    let url = format!("http://{}/", socket(at, of.port));
    let (count, within) = (COUNT.to_string(), WITHIN.to_string());
    let mut client = vec!["bookinfo", "client", &url, "--answers", "text"];
    client.extend(["--within", &within, "--count", &count]);
    let served = LoadStats::all_answered(&mesh.say(USER, &client)?)?.served;
    let server = |line: &String| line.split(' ').next().unwrap_or_default().to_owned();
    Ok(served.keys().map(server).collect())
}

/// Claims of a stateless service with several instances that each policy picks as it says.
pub(super) fn policies(mesh: &Mesh, report: &Report, of: &Software) -> Result<()> {
    let bindings = mesh.get("bindings")?;
    let own = bindings
        .iter()
        .filter(|binding| text(binding, "slot").starts_with(&format!("{}#", of.service)));
    let instances = own.count();
    let services = mesh.get("services")?;
    for family in [4, 6] {
        let at = |policy| vip(&services, of.service, policy, family);
        let (all, one) = (at("balanced")?, at("sticky")?);
        let balanced = wait("every instance answers", MEASURED, || {
            let found = servers(mesh, of, all)?.len();
            ensure!(found == instances, "{found} of {instances} answer");
            Ok(())
        });
        let sticky = servers(mesh, of, one).and_then(|found| {
            ensure!(found.len() == 1, "{found:?} answer");
            Ok(())
        });
        let claim = format!(
            "{}: over IPv{family} balanced finds all {instances} instances, sticky one",
            of.name
        );
        let seen = balanced.and(sticky);
        report.claim(
            &claim,
            seen.map(|()| "").map_err(|error| format!("{error:#}")),
        );
    }
    Ok(())
}
