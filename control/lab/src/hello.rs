//! The first application: a goal file, and a web server for it, so that trying Weft needs no other one.

use std::{env, fs};

use control_model::goal::Tier;

use crate::{
    access,
    error::LabError,
    folder::{Lab, Manifest},
    http,
};

const GOAL: &str = include_str!("../../../examples/hello.yaml");
/// The address that [`GOAL`] asks for.
const VIP: &str = "10.24.0.80";

/// Writes the goal file into the lab's folder and returns the text that `weft lab up` ends with.
pub(crate) fn first_steps(lab: &Lab, manifest: &Manifest) -> Result<String, LabError> {
    let goal = lab.path("hello.yaml");
    fs::write(&goal, GOAL).map_err(LabError::file(&goal))?;
    // As the user called it: it need not be in the PATH.
    let weft = env::args_os().next().unwrap_or_else(|| "weft".into());
    let (weft, goal, id) = (weft.display(), goal.display(), &lab.id);
    let spec = &manifest.spec;
    let sudo = access::sudo_user().map_or("", |_| "sudo ");
    let first = &spec.sites[0].name;
    let exec = format!("{sudo}{weft} lab exec --lab {id} {first}-1 --");
    let (cli, context, usage) = match manifest.host {
        Some(_) => (
            weft.to_string(),
            format!(" --context lab-{id}"),
            "weft commands use it by default while it is the only lab and you have no current context\n",
        ),
        None => (format!("{exec} weft"), String::new(), ""),
    };
    // The goal file asks for an edge.
    let next = match spec.sites.iter().any(|site| site.facts.tier == Tier::Edge) {
        true => format!(
            "run a service at the edge, and fetch its page from the {first}:\n  \
             {cli} apply{context} --wait -f {goal}\n  \
             {exec} curl -fsS --noproxy {VIP} --retry 5 --retry-all-errors http://{VIP}/"
        ),
        false => format!("list its nodes: {cli} get nodes{context}"),
    };
    Ok(format!(
        "lab {id} is up; show its status: {sudo}{weft} lab status --lab {id}\n\
         take it down: {sudo}{weft} lab down --lab {id}\n{usage}{next}"
    ))
}

/// Serves until the process is killed.
pub(crate) fn serve(port: u16) -> Result<(), LabError> {
    http::serve(port, |stream| {
        let page = format!("Hello from {}\n", stream.local_addr()?.ip().to_canonical());
        print!("{}: {page}", stream.peer_addr()?.ip().to_canonical());
        Ok(page)
    })
}
