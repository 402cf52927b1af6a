//! Cluster requests on the control socket.

use eventstream_replication::NodeLink;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::reply::ControlError;

/// A request to inspect or change the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub enum ClusterRequest {
    Overview,
    Verify { nodes: Vec<u64>, from: u64, until: u64 },
    VerifyStream { nodes: Vec<u64>, stream: String, from: u64, until: u64 },
    Probe,
    Add { node: u64, address: String },
    Promote { node: u64 },
    Remove { node: u64 },
    TransferLead { node: Option<u64> },
}

impl ClusterRequest {
    /// Executes the request. May block while waiting for other nodes.
    pub(super) fn answer(self, cluster: &NodeLink) -> Result<Value, ControlError> {
        Ok(match self {
            Self::Overview => json!(cluster.overview()),
            Self::Verify { nodes, from, until } => json!(cluster.verify(&nodes, from, until)?),
            Self::VerifyStream { nodes, stream, from, until } => {
                json!(cluster.verify_stream(&nodes, &stream, from, until)?)
            }
            Self::Probe => json!(cluster.probe()?.as_secs_f64()),
            Self::Add { node, address } => cluster.add(node, address).map(|()| Value::Null)?,
            Self::Promote { node } => cluster.promote(node)?.into(),
            Self::Remove { node } => cluster.remove(node).map(|()| Value::Null)?,
            Self::TransferLead { node } => cluster.transfer_lead(node)?.into(),
        })
    }
}
