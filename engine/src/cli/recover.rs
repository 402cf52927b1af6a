//! `eventstream cluster recover`: creates a new single-node cluster after the majority is permanently lost.

use std::path::Path;

use eventstream_cluster::format::Tip;
use eventstream_cluster::recovery::{RecoveryError, Survivor};

use super::locked;
use crate::config::Config;
use crate::replication::NAME;
use crate::storage::disk::keep_owner;

/// Recovers the configured node if `accepts_loss` is true, and otherwise only describes its log. Returns the text to
/// print.
pub(super) fn recover(config: Option<&Path>, accepts_loss: bool) -> Result<String, String> {
    let path = config.ok_or("pass the surviving node's configuration file with --config")?;
    let config = Config::load(path).map_err(|errors| errors.to_string())?;
    let (Some(directory), Some(address)) = (&config.storage.directory, config.cluster.own_address()) else {
        return Err(format!("{}: no cluster is configured; see cluster.node and cluster.nodes", path.display()));
    };
    let _lock = locked(directory, "cluster recover")?;
    let dir = directory.join(NAME);
    let text = recover_in(&dir, address, accepts_loss);
    // Fix ownership even after an error, because the engine may run as a different user than this command.
    std::fs::read_dir(&dir).into_iter().flatten().flatten().for_each(|file| keep_owner(&file.path()));
    text.map_err(|error| format!("{}: {error}", dir.display()))
}

fn recover_in(dir: &Path, address: &str, accepts_loss: bool) -> Result<String, RecoveryError> {
    let survivor = Survivor::open(dir)?;
    let (node, Tip { index, term, next_offset, .. }) = (survivor.identity().node, survivor.state().tip);
    let has = format!(
        "node {node} has the log up to term {term}, entry {index}, which covers the events before offset \
         {next_offset}"
    );
    if !accepts_loss {
        return Ok(format!(
            "{has}\nNot recovered. Recovery loses all later events, including acknowledged ones. To proceed:\n1. \
             Permanently stop all other nodes. A majority of them would otherwise continue as a second \
             cluster.\n2. If several nodes survive, choose the one with the highest term, then the highest \
             entry.\n3. Run this command on that node with --accept-loss.\n"
        ));
    }
    let epoch = survivor.recover(address)?.epoch;
    Ok(format!(
        "{has}\nnode {node} is now the only member of a new cluster; epoch {epoch} begins at offset \
         {next_offset}\nStart the engine. Events are stored on only one disk until you add nodes with new ids: \
         eventstream cluster add ID HOST:PORT\n"
    ))
}
