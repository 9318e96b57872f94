//! Requests of a host that has a certificate already.

use std::{fs, path::Path, sync::Arc};

use control_api::join::{
    MembershipClient, NodeRequest, NodeStatus, RenewDoorClient, StatusRequest,
};
use netmanager_api::{causes::chain, dial::HostPort};
use tokio::time::timeout;
use tonic::{Response, Status, transport::Channel};
use weft_identity::{Credentials, KeyRequest, files::Files};

use super::{ANSWER, JoinError, file_error};
use crate::connector::{TlsLeadConnector, connect};

/// Asks the leads for the status of the node whose credentials are in `dir`.
pub async fn node_status(dir: &Path, leads: &[HostPort]) -> Result<NodeStatus, JoinError> {
    let ask = async |channel| {
        let mut client = MembershipClient::new(channel);
        client.status(StatusRequest::default()).await
    };
    ask_any(TlsLeadConnector::of(&Credentials::load(dir)?)?, leads, ask).await
}

/// Gets a certificate for the node on an agent's host with the agent's credentials, and writes it to `out`.
pub async fn certify_node(
    agent: &Path,
    leads: &[HostPort],
    node: &str,
    out: &Path,
) -> Result<(), JoinError> {
    let made = KeyRequest::new(node).map_err(JoinError::Key)?;
    let ask = async |channel| {
        let request = NodeRequest {
            node: node.to_owned(),
            request: made.request.clone(),
            is_renewable: true,
        };
        RenewDoorClient::new(channel).sign_node(request).await
    };
    let signed = ask_any(
        TlsLeadConnector::of(&Credentials::load(agent)?)?,
        leads,
        ask,
    )
    .await?;
    let authorities = agent.join("ca.crt");
    let files = Files {
        chain: signed.chain.into(),
        key: made.key.into(),
        authorities: fs::read(&authorities).map_err(file_error("read", &authorities))?,
    };
    files.check()?;
    fs::create_dir_all(out).map_err(file_error("make", out))?;
    Ok(files.replace(out)?)
}

/// Tries each lead once.
pub(super) async fn ask_any<T>(
    connector: TlsLeadConnector,
    leads: &[HostPort],
    ask: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
) -> Result<T, JoinError> {
    let connector = Arc::new(connector);
    let mut failures = String::new();
    for lead in leads {
        let why = match connect(lead, connector.clone()).await {
            Err(error) => chain(&error),
            Ok(channel) => match timeout(ANSWER, ask(channel)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no answer within {ANSWER:?}"),
            },
        };
        failures += &format!("\n  lead {lead}: {why}");
    }
    Err(JoinError::Unanswered(failures))
}
