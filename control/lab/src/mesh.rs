//! Starts the product in the lab's machines: its own binaries by their own command lines.

use std::{
    env, fs,
    net::{Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command},
};

use control_model::goal::location::Location;
use serde_json::{Value, json};

use crate::{
    error::LabError,
    folder::{HOST_NETNS, Lab, Manifest, Program},
    process::{MARK, Start, inside},
    spec::{AGENT_PORT, Family, Kind, Layout, Machine, Spec},
};

/// The name of the certificate that the CLI uses.
pub(crate) const USER: &str = "admin";
/// The port of each lead's token listener.
const TOKEN_PORT: u16 = 7445;
/// The product's binaries that the lab starts, `weft` itself among them.
const BINARIES: [&str; 3] = ["weft", "weft-netmanager", "weft-cni"];

/// Checks that every binary is there, before anything is made.
pub(crate) fn check_binaries(dir: &Path) -> Result<(), LabError> {
    for name in BINARIES {
        if !dir.join(name).is_file() {
            return Err(LabError::NoBinary {
                name: name.to_owned(),
                dir: dir.to_owned(),
            });
        }
    }
    Ok(())
}

/// Makes the CA, every certificate and the agents' configuration; returns the programs, in starting order.
pub(crate) fn prepare(
    lab: &Lab,
    manifest: &Manifest,
    lease_s: u64,
) -> Result<Vec<Program>, LabError> {
    let spec = &manifest.spec;
    for dir in ["log", "config", "credentials"] {
        lab.folder(dir)?;
    }
    let ca = lab.path("ca").display().to_string();
    let mesh = format!("lab-{}", lab.id);
    weft(manifest, &["init", "--dir", &ca, "--mesh", &mesh])?;
    let certify = |role: &str, name: &str, cluster: Option<&str>, out: &str| {
        let out = credentials(lab, out);
        let mut arguments = vec!["cert", "issue", "--ca", &ca, "--role", role, "--name", name];
        arguments.extend(cluster.iter().flat_map(|cluster| ["--cluster", cluster]));
        arguments.extend(["--out", &out]);
        arguments.extend((role == "lead").then_some("--issuer"));
        weft(manifest, &arguments)
    };
    certify("user", USER, None, USER)?;
    // The lab's binaries may be of a release without lines or a gateway.
    let own = env::current_exe().map_err(LabError::file("/proc/self/exe"))?;
    let mut programs = vec![Program {
        machine: "wan".to_owned(),
        command: words(&[&text(&own), "lab", "wan", "--lab", &lab.id]),
    }];
    for machine in spec.machines() {
        let site = &machine.site.name;
        match machine.kind {
            Kind::Lead => certify("lead", lead_name(&machine), None, &machine.name)?,
            Kind::Agent => certify("agent", site, None, &machine.name)?,
            Kind::Node => certify("node", &machine.name, Some(site), &machine.name)?,
        }
    }
    for kind in [Kind::Lead, Kind::Agent, Kind::Node] {
        for machine in spec
            .machines()
            .iter()
            .filter(|machine| machine.kind == kind)
        {
            let command = match kind {
                Kind::Lead => lead(lab, spec, machine, lease_s)?,
                Kind::Agent => agent(lab, manifest, machine)?,
                Kind::Node => node(lab, spec, machine)?,
            };
            programs.push(Program {
                machine: machine.name.clone(),
                command,
            });
            if kind == Kind::Node && machine.site.has_workers {
                programs.push(Program {
                    machine: machine.name.clone(),
                    command: worker(lab, manifest, machine)?,
                });
            }
        }
    }
    if manifest.host.is_some() {
        programs.push(Program {
            machine: "wan".to_owned(),
            command: words(&[&text(&own), "lab", "gateway", "--lab", &lab.id]),
        });
    }
    Ok(programs)
}

/// Starts a program in its machine, detached, with its log.
pub(crate) fn start(lab: &Lab, manifest: &Manifest, program: &Program) -> Result<Child, LabError> {
    let (binary, arguments) = program
        .command
        .split_first()
        .expect("every program of the lab has a binary");
    let mut environment = environment(lab, manifest);
    // Variables, because agents of earlier releases refuse unknown fields in their file.
    if manifest.host.is_some() {
        let mut proxies = ["HTTPS_PROXY", "https_proxy"]
            .into_iter()
            .flat_map(env::var);
        environment.extend([
            ("WEFT_LAB_IMAGES", text(&lab.images())),
            ("WEFT_LAB_HOST_NETNS", text(&lab.path(HOST_NETNS))),
            (
                "WEFT_LAB_HOST_PROXY",
                proxies.find(|it| !it.is_empty()).unwrap_or_default(),
            ),
        ]);
    }
    Start {
        netns: lab.netns(&program.machine),
        program: manifest.binaries.join(binary),
        arguments,
        environment: &environment,
        log: lab.path(format!("log/{}.log", program.machine)),
    }
    .detached()
}

/// The environment of every lab process.
pub(crate) fn environment(lab: &Lab, manifest: &Manifest) -> Vec<(&'static str, String)> {
    let path = env::var("PATH").unwrap_or_default();
    vec![
        (MARK, lab.id.clone()),
        ("PATH", format!("{}:{path}", manifest.binaries.display())),
        ("WEFT_LEAD", lead_addresses(&manifest.spec).join(",")),
        ("WEFT_CREDENTIALS", credentials(lab, USER)),
        // The host's proxy is out of the lab's reach.
        (
            "HTTPS_PROXY",
            env::var("WEFT_LAB_PROXY").unwrap_or_default(),
        ),
        ("https_proxy", String::new()),
    ]
}

/// A command in which the CLI is the lab's admin, whichever mesh the user's variables select.
pub(crate) fn client(lab: &Lab, manifest: &Manifest, program: &Path) -> Command {
    let mut command = Command::new(program);
    for name in ["WEFT_CONTEXT", "WEFT_TOKEN", "WEFT_CA"] {
        command.env_remove(name);
    }
    command.envs(environment(lab, manifest));
    command
}

/// Runs the CLI on the first lead's machine and returns its output.
pub(crate) fn ask(lab: &Lab, manifest: &Manifest, arguments: &[&str]) -> Result<String, LabError> {
    let leads = manifest.spec.leads();
    let lead = leads.first().map_or("wan", |machine| machine.name.as_str());
    inside(&lab.netns(lead), || {
        output(client(lab, manifest, &manifest.binaries.join("weft")).args(arguments))
    })
}

fn weft(manifest: &Manifest, arguments: &[&str]) -> Result<(), LabError> {
    let mut command = Command::new(manifest.binaries.join("weft"));
    output(command.args(arguments)).map(drop)
}

fn output(command: &mut Command) -> Result<String, LabError> {
    let output = command.output().map_err(|source| LabError::Start {
        program: command.get_program().to_string_lossy().into_owned(),
        source,
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let arguments: Vec<_> = command
        .get_args()
        .map(|word| word.to_string_lossy())
        .collect();
    Err(LabError::Failed {
        what: format!("weft {}", arguments.join(" ")),
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

fn lead(
    lab: &Lab,
    spec: &Spec,
    machine: &Machine<'_>,
    lease_s: u64,
) -> Result<Vec<String>, LabError> {
    let (name, port) = (lead_name(machine), spec.lead_port());
    let family = spec
        .lead_family()
        .expect("a checked topology's leads share a family");
    let advertised = |lead: &Machine<'_>| SocketAddr::new(lead.public(family), port).to_string();
    let listen = match machine.site.families[..] {
        [_] => machine.address(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    };
    let tokens = SocketAddr::new(listen, TOKEN_PORT).to_string();
    let listen = SocketAddr::new(listen, port).to_string();
    let mesh = lab.path("ca/mesh.json");
    let data = lab.data_folder(format!("lead/{name}"))?;
    let mut command = words(&[
        "weft",
        "lead",
        "--name",
        name,
        "--lease",
        &format!("{lease_s}s"),
    ]);
    command.extend(words(&["--data", &text(&data), "--mesh", &text(&mesh)]));
    command.extend(words(&["--credentials", &credentials(lab, &machine.name)]));
    command.extend(words(&[
        "--listen",
        &listen,
        "--advertise",
        &advertised(machine),
    ]));
    command.extend(words(&["--listen-tokens", &tokens]));
    command.extend(words(&["--metrics", "127.0.0.1:9101"]));
    for peer in spec.leads() {
        let peer = format!("{}={}", lead_name(&peer), advertised(&peer));
        command.extend(words(&["--peer", &peer]));
    }
    if spec.no_relay {
        command.push("--no-relay".to_owned());
    }
    Ok(command)
}

fn lead_name<'spec>(machine: &Machine<'spec>) -> &'spec str {
    let name = machine.site.lead.as_deref();
    name.expect("a lead's machine is at a site with a lead")
}

fn agent(lab: &Lab, manifest: &Manifest, machine: &Machine<'_>) -> Result<Vec<String>, LabError> {
    let (site, spec) = (machine.site, &manifest.spec);
    let config = lab.path(format!("config/{}.yaml", machine.name));
    let facts = &site.facts;
    let mut nodes = spec.machines_at(site);
    nodes.retain(|node| node.kind == Kind::Node && !site.has_workers);
    let driver = driver(lab, manifest, &format!("agent/{}", site.name), &nodes)?;
    // JSON is YAML.
    let mut content = json!({
        "cluster": site.name,
        "facts": {
            "tier": facts.tier,
            "region": facts.region,
            "labels": facts.labels,
            "prefixes": facts.prefixes,
            "cpu_price_ueur_h": facts.cpu_price_ueur_h,
            "memory_price_ueur_h": facts.memory_price_ueur_h,
            "egress_price_ueur_gib": facts.egress_price_ueur_gib,
            "cpu_power_mw": facts.cpu_power_mw,
            "carbon_g_kwh": facts.carbon_g_kwh,
        },
        "driver": driver,
    });
    if let Some(uplink) = facts.uplink {
        content["facts"]["uplink"] = json!(uplink.to_string());
    }
    if let Some(location) = facts.location {
        content["facts"]["location"] = coordinates(location);
    }
    if let Some(sources) = &facts.sources {
        content["sources"] = json!(sources);
    }
    if facts.is_mobile {
        let path = lab.path(location_file(&site.name));
        content["sources"]["location"] = json!({ "file": { "path": path } });
        facts
            .location
            .map_or(Ok(()), |it| move_site(lab, &site.name, it))?;
    }
    fs::write(&config, format!("{content:#}\n")).map_err(LabError::file(&config))?;
    let mut command = words(&["weft", "agent", "--config", &text(&config)]);
    command.extend(words(&["--credentials", &credentials(lab, &machine.name)]));
    for lead in spec.lead_addresses(&site.families) {
        command.extend(words(&["--lead", &lead.to_string()]));
    }
    let state = lab.data_folder(format!("agent/{}/state", site.name))?;
    let listen = SocketAddr::new(machine.address(), AGENT_PORT).to_string();
    command.extend(words(&["--listen", &listen, "--state", &text(&state)]));
    Ok(command)
}

/// Writes the file from which a mobile site's agent reads its location.
pub(crate) fn move_site(lab: &Lab, site: &str, location: Location) -> Result<(), LabError> {
    lab.replace(&location_file(site), &coordinates(location))
}

fn location_file(site: &str) -> String {
    format!("config/location-{site}.json")
}

fn coordinates(location: Location) -> Value {
    let [latitude, longitude] = location.degrees();
    json!({ "latitude": latitude, "longitude": longitude })
}

fn worker(lab: &Lab, manifest: &Manifest, machine: &Machine<'_>) -> Result<Vec<String>, LabError> {
    let (name, spec) = (&machine.name, &manifest.spec);
    let folder = format!("worker/{name}");
    let driver = driver(lab, manifest, &folder, std::slice::from_ref(machine))?;
    let config = lab.path(format!("config/{name}.yaml"));
    let content = json!({ "driver": driver });
    fs::write(&config, format!("{content:#}\n")).map_err(LabError::file(&config))?;
    let state = lab.data_folder(format!("{folder}/state"))?;
    let mut command = words(&["weft", "worker", "--config", &text(&config)]);
    command.extend(words(&["--credentials", &credentials(lab, name)]));
    command.extend(words(&["--agent", &agent_address(spec, machine)]));
    for lead in spec.lead_addresses(&machine.site.families) {
        command.extend(words(&["--lead", &lead.to_string()]));
    }
    command.extend(words(&["--state", &text(&state)]));
    Ok(command)
}

/// The `driver` of an agent's or worker's file. `folder` is that program's own in the lab.
fn driver(
    lab: &Lab,
    manifest: &Manifest,
    folder: &str,
    nodes: &[Machine<'_>],
) -> Result<Value, LabError> {
    let node = |node: &Machine<'_>| {
        let (site, facts) = (node.site, &node.site.facts);
        let host = site.hosts.get(&node.name).cloned().unwrap_or_default();
        let cpu = host
            .cpu
            .or(site.cpu)
            .map(|it| format!("{}m", it.as_milli()));
        let memory = host
            .memory
            .or(site.memory)
            .map(|it| format!("{}B", it.get()));
        let mut entry = json!({
            "name": node.name,
            "netns": format!("/run/netns/{}", lab.netns(&node.name)),
            "cni_socket": socket(lab, &node.name),
            "cpu": cpu.unwrap_or(facts.cpu.to_string()),
            "memory": memory.unwrap_or(format!("{}Gi", facts.memory_gib)),
        });
        // Agents of earlier releases run in labs too, and refuse fields that they do not know.
        if site.hosts.contains_key(&node.name) {
            entry["gpus"] = json!(host.gpus);
            entry["labels"] = json!(host.labels);
        }
        entry
    };
    let mut local = Value::Object(manifest.spec.local.clone());
    local["run_dir"] = json!(lab.folder(format!("{folder}/run"))?);
    local["cni_plugin"] = json!(manifest.binaries.join("weft-cni"));
    local["nodes"] = nodes.iter().map(node).collect();
    let hosts = nodes.iter().filter_map(|it| it.site.hosts.get(&it.name));
    let gpus: usize = hosts.map(|it| usize::from(it.gpus)).sum();
    if gpus > 0 && local.get("cdi_dirs").is_none() {
        local["cdi_dirs"] = json!([mock_gpus(lab, folder, gpus)?]);
    }
    Ok(json!({ "local": local }))
}

/// Writes a CDI file whose GPUs only set a variable, and returns its directory.
fn mock_gpus(lab: &Lab, folder: &str, count: usize) -> Result<PathBuf, LabError> {
    let device = |index: usize| {
        let edits = json!({ "env": [format!("MOCK_GPU_{index}=1")] });
        json!({ "name": index.to_string(), "containerEdits": edits })
    };
    let devices: Value = (0..count).map(device).collect();
    let content = json!({ "cdiVersion": "0.8.0", "kind": "weft.dev/gpu", "devices": devices });
    let dir = lab.folder(format!("{folder}/cdi"))?;
    fs::write(dir.join("gpus.json"), content.to_string()).map_err(LabError::file(&dir))?;
    Ok(dir)
}

/// The address of the agent at a machine's site.
fn agent_address(spec: &Spec, machine: &Machine<'_>) -> String {
    let machines = spec.machines_at(machine.site);
    let agent = machines.iter().find(|agent| agent.kind == Kind::Agent);
    let agent = agent.expect("every site has an agent");
    SocketAddr::new(agent.address(), AGENT_PORT).to_string()
}

fn node(lab: &Lab, spec: &Spec, machine: &Machine<'_>) -> Result<Vec<String>, LabError> {
    let agent = agent_address(spec, machine);
    let state = lab.folder(format!("node/{}/state", machine.name))?;
    let bpffs = lab.folder(format!("bpf/{}", machine.name))?;
    // All userspace tunnels on the host share one socket directory, so the name includes the lab's ID.
    let device = format!("wl{}{}-{}", lab.id, machine.site.number, machine.host);
    let mut command = words(&["weft-netmanager", "run", "--node", &machine.name]);
    command.extend(words(&["--agent", &agent]));
    command.extend(words(&["--credentials", &credentials(lab, &machine.name)]));
    command.extend(words(&["--state", &text(&state), "--bpffs", &text(&bpffs)]));
    command.extend(words(&["--socket", &text(&socket(lab, &machine.name))]));
    if spec.layout == Layout::Flat {
        command.extend(words(&["--underlay", &machine.address().to_string()]));
    }
    command.extend(words(&["--tunnel-device", &device]));
    if let Some(choice) = &spec.wireguard {
        command.extend(words(&["--wireguard", choice]));
    }
    Ok(command)
}

/// The CNI socket of a node's NetManager.
pub(crate) fn socket(lab: &Lab, node: &str) -> PathBuf {
    lab.path(format!("node/{node}/cni.sock"))
}

pub(crate) fn credentials(lab: &Lab, name: &str) -> String {
    text(&lab.path(format!("credentials/{name}")))
}

/// The leads' addresses in all families.
pub(crate) fn lead_addresses(spec: &Spec) -> Vec<String> {
    let addresses = spec.lead_addresses(&[Family::Ipv4, Family::Ipv6]);
    addresses.iter().map(ToString::to_string).collect()
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology;

    /// The command line of a lead's or a node's machine.
    fn command_line(spec: &Spec, name: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let lab = Lab {
            id: "test".to_owned(),
            dir: dir.path().to_owned(),
            data: dir.path().to_owned(),
        };
        let machine = spec.machine(name);
        let command = match machine.kind {
            Kind::Lead => lead(&lab, spec, &machine, 3),
            _ => node(&lab, spec, &machine),
        };
        command.unwrap().join(" ")
    }

    #[test]
    fn the_default_lab_uses_only_the_flags_of_the_first_release() {
        let spec = Spec::default();
        let (lead, node) = (command_line(&spec, "lead-b"), command_line(&spec, "edge-2"));
        let flags = "--listen 100.64.2.31:7443 --advertise 100.64.2.31:7443 --listen-tokens 100.64.2.31:7445 \
                     --metrics 127.0.0.1:9101 --peer a=100.64.1.31:7443 --peer b=100.64.2.31:7443 --peer c=100.64.3.31:7443";
        assert!(lead.ends_with(flags), "{lead}");
        assert!(node.contains("--agent 100.64.3.21:7444"), "{node}");
        assert!(
            node.ends_with("--underlay 100.64.3.12 --tunnel-device wltest3-12"),
            "{node}"
        );
    }

    #[test]
    fn nodes_get_a_choice_of_wireguard() {
        let spec = Spec {
            wireguard: Some("kernel".to_owned()),
            ..Spec::default()
        };
        assert!(command_line(&spec, "fog-1").ends_with("--wireguard kernel"));
    }

    #[test]
    fn with_a_file_leads_advertise_public_addresses_and_nodes_get_no_network_flag() {
        let text = "
            relay: false
            clusters:
              - { name: home, lead: true, network: nat }
              - { name: hub, lead: true, families: [ipv6, ipv4] }
              - { name: six, families: ipv6 }";
        let spec = topology::parse(text).unwrap();
        for (machine, flags) in [
            (
                "lead-a",
                "--listen 192.168.1.3:7443 --advertise 100.64.1.3:7443",
            ),
            ("lead-b", "--listen [::]:7443 --advertise 100.64.2.3:7443"),
            (
                "lead-b",
                "--peer a=100.64.1.3:7443 --peer b=100.64.2.3:7443 --no-relay",
            ),
            ("six-1", "--agent [2001:db8:0:3::2]:7444"),
        ] {
            let line = command_line(&spec, machine);
            assert!(
                line.contains(flags) && !line.contains("--underlay"),
                "{line}"
            );
        }
    }
}
