//! The `weft` command: its daemons, and the CLI on the control API.
//!
//! Exit codes: 0 success, 1 failure, 2 usage error, 3 accepted but not completed (`--wait`) or a plan with pending
//! instances, 65 a lead's data is unusable. Logs go to standard error, results to standard output.
#![deny(unsafe_code)]

// First, so that its macros replace the standard ones in all other modules.
#[macro_use]
mod terminal;
mod admin;
mod applications;
mod client;
mod credentials;
mod daemon;
mod help;
mod host;
mod inspect;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod nodes;
mod output;
mod remedies;
mod show;
mod user;

use std::{
    env,
    io::{self, IsTerminal},
    process::ExitCode,
};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};
use clap_complete::{Shell, generate};
use tracing_subscriber::EnvFilter;
use weft_lab::LabCommand;
use weft_lead::LeadError;

use self::{
    admin::{authority, backup, clusters, leads, quota, rights, security},
    applications::{call, explain, goals, history, import, plan, rollout, secret, volume},
    client::context,
    daemon::{agent, relay, worker},
    host::{image, join, setup, teardown},
    inspect::{diagnose, events, flows, get, status, top, trace, ui},
};

/// Weft is a multi-cluster service mesh and scheduler for Kubernetes and Linux hosts.
#[derive(Debug, Parser)]
#[command(name = "weft", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Sets up and starts a new mesh on this host: CA, lead, admin context and first cluster.
    Setup(Box<setup::Setup>),
    /// Joins this host to a mesh as a new cluster, with the output of weft cluster join-string.
    Join(Box<join::JoinCluster>),
    /// Creates only a mesh's CA and mesh file, for a manual installation.
    Init(authority::Init),
    /// Issues, renews and revokes certificates, and rotates the CA.
    #[command(subcommand)]
    Cert(Box<authority::Cert>),
    /// Creates, lists or revokes tokens for the control API.
    #[command(subcommand)]
    Token(security::Token),
    /// Limits the total resources that a namespace's goals request.
    #[command(subcommand)]
    Quota(quota::Quota),
    /// Decides which namespaces may publish ports.
    #[command(subcommand)]
    Publish(rights::Publish),
    /// Decides which namespaces' containers may have devices and privileges.
    #[command(subcommand)]
    Privileges(rights::Privileges),
    /// Gives a namespace's deployers rights beyond it, or restricts it for a tenant.
    #[command(subcommand)]
    Namespace(rights::Namespaces),
    /// Manages secrets: values that goal files refer to and that are never shown.
    #[command(subcommand)]
    Secret(secret::Secret),
    /// Shows the audit log of changes.
    Audit(security::Audit),
    /// Runs a lead (a control plane server), or adds and removes leads.
    Lead(Box<leads::Lead>),
    /// Runs a relay without a lead, for nodes that have no direct path.
    Relay(relay::Relay),
    /// Lists, invites, drains or removes clusters.
    #[command(subcommand)]
    Cluster(clusters::Clusters),
    /// Joins, drains or removes the hosts of a cluster.
    #[command(subcommand)]
    Node(nodes::Nodes),
    /// Runs a cluster's agent, or obtains its certificate with a join string.
    Agent(Box<agent::Agent>),
    /// Runs the instances of an additional host for its cluster's agent.
    Worker(weft_agent::worker::WorkerArgs),
    #[command(flatten)]
    Helpers(agent::Helpers),
    /// Pushes a container image to the mesh, or loads, lists or removes those of this host.
    #[command(subcommand)]
    Image(image::Images),
    /// Pulls an image for the agent.
    #[command(hide = true)]
    Pull,
    /// Stops the instances and closes the ports that a stopped agent or worker has left.
    #[command(hide = true)]
    Teardown(teardown::Teardown),
    /// Applies goal files, or Compose, Kubernetes, Oakestra, QONNECT or CODECO files.
    Apply(goals::Apply),
    /// Converts Compose, Kubernetes, Oakestra, QONNECT or CODECO files to a goal file, offline.
    Convert(import::Convert),
    /// Previews the effect of goal files or assumptions, without changing anything.
    ///
    /// Exits with 3 if an instance would stay pending or an update would fail.
    Plan(plan::Plan),
    /// Lists applications, services, clusters, nodes or other resources.
    Get(get::Get),
    /// Shows calls, failures and response times by service and instance, or the use of nodes.
    Top(top::Top),
    /// Lists restarts, scaling, updates, moves, ejections, backups and lost nodes, oldest first.
    Events(events::Events),
    /// Opens the web console in a browser, with this client's identity.
    Ui(ui::Ui),
    /// Explains the placement of a service or of an application.
    Explain(explain::Explain),
    /// Reports cost, energy and carbon by application, namespace or cluster, and the savings from migrations.
    Report(inspect::report::Report),
    /// Deletes applications.
    Delete(goals::Delete),
    /// Moves one replica (slot) of a service to another cluster, with its volumes.
    Migrate(applications::migrate::Migrate),
    /// Replaces all instances of a service, one after another; or those of a fleet, in waves.
    Restart(applications::restart::Restart),
    /// Lists the moves and scaling of an application, or of a service with its versions.
    History(history::History),
    /// Updates a service or a fleet to an earlier version.
    Rollback(history::Rollback),
    /// Shows, pauses, promotes or aborts the rollout of a fleet.
    #[command(subcommand)]
    Rollout(applications::fleet::Rollout),
    /// Backs up, restores or deletes volumes; weft get volumes lists them.
    #[command(subcommand)]
    Volume(volume::Volumes),
    /// Sets a service's number of replicas.
    Scale(rollout::Scale),
    /// Shows the logs of a service's instances.
    Logs(call::Logs),
    /// Runs a command inside an instance.
    Exec(call::Exec),
    /// Copies files or folders into or out of an instance.
    Cp(call::Cp),
    /// Forwards local ports to a service.
    PortForward(call::PortForward),
    /// Shows the status of the leads.
    Status(status::Status),
    /// Checks the whole mesh and says what to do about each fault.
    Diagnose(diagnose::Diagnose),
    /// Writes a backup of the leads' state to a file.
    Backup(backup::Backup),
    /// Restores the mesh from a backup.
    Restore(backup::Restore),
    /// Shows the connections that open, close or are refused on this node.
    Flows(flows::Flows),
    /// Shows what this node would do with a packet, and why.
    Trace(trace::Trace),
    /// Manages contexts: named lead addresses and credentials for other commands.
    #[command(subcommand)]
    Context(context::Command),
    /// Prints a shell completion script: `source <(weft completion bash)`.
    Completion {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Checks a Kubernetes cluster before or after the chart's install.
    #[cfg(feature = "kubernetes")]
    #[command(subcommand)]
    Kubernetes(kubernetes::Kubernetes),
    /// Runs a test mesh on this machine, in network namespaces.
    #[command(subcommand)]
    Lab(LabCommand),
}

/// Parses the process's arguments; exits after a usage error, `--help` or `--version`.
#[must_use]
pub fn parse() -> Cli {
    let mut command = help::grouped(Cli::command());
    let parsed = Cli::from_arg_matches_mut(&mut command.get_matches_mut());
    parsed.unwrap_or_else(|error| match error.kind() {
        // An error about leads or credentials names its way out, and the usage of `weft` itself would only hide that.
        ErrorKind::ValueValidation => error.with_cmd(&command).exit(),
        _ => error.format(&mut command).exit(),
    })
}

/// Starts logging to standard error, filtered by `WEFT_LOG`, as in `info,weft_lead=debug`.
pub fn start_tracing(cli: &Cli) {
    // The leads log leader changes and unreachable peers themselves; openraft would do so for every message.
    let usual = match cli.command {
        Command::Lead(ref lead) if lead.is_daemon() => "info,openraft=off",
        Command::Agent(ref agent) if agent.is_daemon() => "info,openraft=off",
        Command::Relay(_) | Command::Worker(_) => "info",
        _ => "warn",
    };
    let filter = EnvFilter::try_from_env("WEFT_LOG").unwrap_or_else(|_| EnvFilter::new(usual));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(has_colours())
        .fmt_fields(terminal::PrintableFields)
        .with_writer(|| terminal::LogWriter)
        .event_format(netmanager_api::log::LimitRepeats::default())
        .init();
}

/// Whether to colour standard error (no-color.org).
fn has_colours() -> bool {
    let is_unwanted = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !is_unwanted
}

/// Tells a service manager not to restart the process (`EX_DATAERR` of sysexits.h).
const USELESS_DATA: u8 = 65;
/// The change was accepted but did not complete, or a plan says that it would not.
const INCOMPLETE: u8 = 3;

/// Prints the error that ends the program, with the remedies of its codes; returns its exit code.
#[must_use]
pub fn report(error: &anyhow::Error) -> ExitCode {
    eprintln!(
        "error: {error:#}{}",
        remedies::help(client::codes_of(error))
    );
    let has_failed_claims = matches!(
        error.downcast_ref(),
        Some(weft_lab::LabError::ClaimsFailed { .. })
    );
    if has_failed_claims || error.is::<rollout::WaitFailed>() || error.is::<plan::Unmet>() {
        return ExitCode::from(INCOMPLETE);
    }
    match error.downcast_ref::<LeadError>() {
        Some(error) if error.is_final() => ExitCode::from(USELESS_DATA),
        _ => ExitCode::FAILURE,
    }
}

pub fn run(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        Command::Setup(setup) => setup.run(),
        Command::Join(join) => join.run(),
        Command::Init(init) => init.run(),
        Command::Cert(cert) => cert.run(),
        Command::Token(token) => token.run(),
        Command::Quota(quota) => quota.run(),
        Command::Publish(publish) => publish.run(),
        Command::Privileges(privileges) => privileges.run(),
        Command::Namespace(namespaces) => namespaces.run(),
        Command::PortForward(forward) => forward.run(),
        Command::Secret(secret) => secret.run(),
        Command::Audit(audit) => audit.run(),
        Command::Lead(lead) => lead.run(),
        Command::Relay(relay) => relay.run(),
        Command::Diagnose(diagnose) => diagnose.run(),
        Command::Cluster(cluster) => cluster.run(),
        Command::Node(node) => node.run(),
        Command::Agent(agent) => agent.run(),
        Command::Worker(args) => worker::run(args),
        Command::Helpers(helpers) => helpers.run(),
        Command::Teardown(teardown) => teardown.run(),
        Command::Image(images) => images.run(),
        Command::Pull => image::serve_pull(),
        Command::Apply(apply) => apply.run(),
        Command::Convert(convert) => convert.run(),
        Command::Plan(plan) => plan.run(),
        Command::Get(get) => get.run(),
        Command::Events(events) => events.run(),
        Command::Top(top) => top.run(),
        Command::Ui(ui) => ui.run(),
        Command::Explain(explain) => explain.run(),
        Command::Report(report) => report.run(),
        Command::Delete(delete) => delete.run(),
        Command::Migrate(migrate) => migrate.run(),
        Command::Restart(restart) => restart.run(),
        Command::History(history) => history.run(),
        Command::Rollback(rollback) => rollback.run(),
        Command::Rollout(rollout) => rollout.run(),
        Command::Volume(volume) => volume.run(),
        Command::Scale(scale) => scale.run(),
        Command::Logs(logs) => logs.run(),
        Command::Exec(exec) => exec.run(),
        Command::Cp(cp) => cp.run(),
        Command::Status(status) => status.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(),
        Command::Flows(flows) => flows.run(),
        Command::Trace(trace) => trace.run(),
        Command::Context(context) => context.run(),
        Command::Completion { shell } => {
            let mut text = Vec::new();
            generate(shell, &mut Cli::command(), "weft", &mut text);
            terminal::write(&String::from_utf8(text)?).map(drop)
        }
        #[cfg(feature = "kubernetes")]
        Command::Kubernetes(kubernetes) => kubernetes.run(),
        Command::Lab(lab) => Ok(lab.run()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_name_never_becomes_another_request() {
        let ask = |words: &str, name: &str| {
            let lead = ["--lead", "127.0.0.1:1", "--credentials", "c"];
            let words = words.split(' ').map(|word| match word {
                "NAME" => name,
                word => word,
            });
            Cli::try_parse_from(["weft"].into_iter().chain(words).chain(lead))
        };
        for (words, good) in [
            ("cluster drain NAME", "edge"),
            ("cluster undrain NAME", "edge"),
            ("cluster forget NAME", "edge"),
            ("cluster join-string NAME", "edge"),
            ("cluster leave NAME", "edge"),
            ("node drain NAME", "edge/n1"),
            ("node undrain NAME", "edge/pi-2.lan"),
            ("node remove NAME", "edge/n1"),
            ("node join-string NAME", "edge"),
            ("lead add NAME --address 127.0.0.1:2", "d"),
            ("lead remove NAME", "d"),
            ("lead replace NAME --with e --address 127.0.0.1:2", "d"),
            ("lead replace d --with NAME --address 127.0.0.1:2", "e"),
            ("lead drain NAME", "d"),
            ("token create NAME --access viewer --out f", "ci"),
            ("token revoke NAME", "ci"),
            ("quota set NAME --instances 1", "shop"),
            ("quota remove NAME", "shop"),
            ("delete NAME", "default/shop"),
            ("explain NAME", "default/shop/front"),
            ("history NAME", "default/shop/front"),
            ("plan --lose NAME", "edge"),
            ("migrate NAME --to edge", "default/shop/front/0"),
            ("migrate a/b/c/0 --to NAME", "edge/n1"),
            ("secret set NAME", "shop/db-password"),
            ("secret delete NAME", "shop/db-password"),
            ("restart NAME", "default/shop/front"),
            ("scale NAME 2", "default/shop/front"),
        ] {
            assert!(ask(words, good).is_ok(), "{words}: {good}");
            for end in ["/drain", "?abandon=true", "/../leads", "#x", "%2f", " b"] {
                let bad = format!("{good}{end}");
                let error = ask(words, &bad).unwrap_err().to_string();
                assert!(error.contains(&bad), "{words}: {error}");
            }
            for bad in ["../leads", "a b", "", "."] {
                let error = ask(words, bad).unwrap_err().to_string();
                assert!(error.contains("not"), "{words}: {error}");
            }
        }
    }
}
