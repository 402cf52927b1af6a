//! `eventstream cluster recover`: makes a new cluster of one node whose majority is lost for good.

use std::path::Path;

use eventstream_cluster::format::Tip;
use eventstream_cluster::recovery::{RecoveryError, Survivor};

use super::locked;
use crate::config::Config;
use crate::replication::NAME;
use crate::storage::disk::keep_owner;

/// Recovers the node of a configuration, or only describes it unless `accepts_loss`. Returns the text for the operator.
pub(super) fn recover(config: Option<&Path>, accepts_loss: bool) -> Result<String, String> {
    let path = config.ok_or("name the configuration of the node that is left, with --config")?;
    let config = Config::load(path).map_err(|errors| errors.to_string())?;
    let (Some(directory), Some(address)) = (&config.storage.directory, config.cluster.own_address()) else {
        return Err(format!("{}: no cluster is configured; see cluster.node and cluster.nodes", path.display()));
    };
    let _lock = locked(directory, "cluster recover")?;
    let folder = directory.join(NAME);
    let text = recover_in(&folder, address, accepts_loss);
    // Also after an error: the engine may run as another user than this command.
    std::fs::read_dir(&folder).into_iter().flatten().flatten().for_each(|file| keep_owner(&file.path()));
    text.map_err(|error| format!("{}: {error}", folder.display()))
}

fn recover_in(folder: &Path, address: &str, accepts_loss: bool) -> Result<String, RecoveryError> {
    let survivor = Survivor::open(folder)?;
    let (node, Tip { index, term, next_offset, .. }) = (survivor.identity().node, survivor.state().tip);
    let has =
        format!("node {node} has the log up to term {term}, entry {index}: the events before offset {next_offset}");
    if !accepts_loss {
        return Ok(format!(
            "{has}\n\
             Not recovered. A recovery loses all later events, also acknowledged ones. To go on:\n\
             1. End all other nodes for good: a majority of them would go on as a second cluster.\n\
             2. If several nodes are left, choose the one with the highest term, then the highest entry.\n\
             3. Run this command there with --accept-loss.\n"
        ));
    }
    let epoch = survivor.recover(address)?.epoch;
    Ok(format!(
        "{has}\n\
         node {node} is now the only member of a new cluster; epoch {epoch} begins at offset {next_offset}\n\
         Start its engine. Events are on one disk until you add nodes with new ids: eventstream cluster add ID HOST:PORT\n"
    ))
}
