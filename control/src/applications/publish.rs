//! Shows published ports.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use control_api::http::{List, Service};

use crate::{
    client::{ApiRequest, RESPONSE_TIMEOUT},
    terminal,
    user::Common,
};

/// In a lab, prints the URLs on the host of these applications' published ports.
pub(crate) fn show_lab_urls(common: &Common, applications: &[String]) -> anyhow::Result<()> {
    let Some(lab) = &common.leads.lab else {
        return Ok(());
    };
    let missing =
        || eprintln!("warning: not all published ports are known yet: weft lab status lists them");
    let Ok(services) = common
        .leads
        .ask::<List<Service>>(&ApiRequest::get("/v1/services"))
    else {
        missing();
        return Ok(());
    };
    let mut ports = BTreeSet::new();
    for Service {
        name, published, ..
    } in &services.items
    {
        if applications
            .iter()
            .any(|it| name.starts_with(&format!("{it}/")))
        {
            ports.extend(published.iter().map(|it| (name, &it.protocol, it.port)));
        }
    }
    let start = Instant::now();
    for (service, protocol, port) in ports {
        let describe = || lab.describe_port(service, protocol, port);
        while describe().is_none() && start.elapsed() < RESPONSE_TIMEOUT {
            thread::sleep(Duration::from_millis(50));
        }
        match describe() {
            Some(line) if common.output.is_text() => _ = terminal::write(&format!("{line}\n"))?,
            Some(line) => eprintln!("{line}"),
            None => missing(),
        }
    }
    Ok(())
}
