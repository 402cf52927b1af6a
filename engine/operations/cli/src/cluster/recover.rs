//! `eventstream cluster recover`: creates a new single-node cluster after a majority of the nodes has been permanently
//! lost.

use std::path::Path;

use eventstream_cluster::Directory;
use eventstream_cluster::format::{MAIN_STREAM, StreamEnds, Tip};
use eventstream_cluster::log::{Archive, Corruption};
use eventstream_cluster::recovery::{RecoveryError, Survivor, mark_corruption_lost};
use eventstream_cluster::{OpenError, read_identity};
use eventstream_config::Config;
use eventstream_data_cli::locked;
use eventstream_replication::NAME;
use eventstream_storage::disk::{RealDisk, keep_owner};

/// Recovers the configured node if `accepts_loss` is true, and otherwise only describes its log. Returns the text to
/// print.
pub(super) fn recover(config: Option<&Path>, accepts_loss: bool) -> Result<String, String> {
    let path = config.ok_or("pass the surviving node's configuration file with --config")?;
    let config = Config::load(path).map_err(|errors| errors.to_string())?;
    let (Some(directory), Some(address)) = (&config.storage.directory, config.cluster.own_address()) else {
        return Err(format!("{}: no cluster is configured; see cluster.node and cluster.nodes", path.display()));
    };
    let lock = locked(directory, "cluster recover")?;
    let dir = directory.join(NAME);
    let stored = lock.replicated_ends(&RealDisk).map_err(|error| error.to_string())?;
    let text = recover_in(&dir, address, stored, config.dedup.window.as_nanos() as u64, accepts_loss);
    // Fix ownership even after an error, because the engine may run as a different user than this command.
    std::fs::read_dir(&dir).into_iter().flatten().flatten().for_each(|file| keep_owner(&file.path()));
    if accepts_loss && text.is_ok() {
        // An identity shows that a restored backup no longer follows its manifest. The engine retries after an error.
        let _ = lock.identity();
    }
    text.map_err(|error| {
        let advice = match error {
            RecoveryError::Open(OpenError::Corrupt(_)) => {
                ", so this node cannot be recovered. Recover another node, or save the events with `eventstream log \
                 export` and start a new cluster"
            }
            _ => "",
        };
        format!("{}: {error}{advice}", dir.display())
    })
}

fn recover_in(
    dir: &Path,
    address: &str,
    stored: StreamEnds,
    window_ns: u64,
    accepts_loss: bool,
) -> Result<String, RecoveryError> {
    if !dir.try_exists()? {
        return Err(OpenError::NoIdentity.into());
    }
    let disk = Directory::new(dir)?;
    let node = read_identity(&disk)?.node;
    let archive = Archive::survey(&disk)?;
    let corruption = archive.check(&disk, 0..=archive.committed, |_, _| true)?;
    let open = || Survivor::open_with_window(dir, window_ns);
    if !accepts_loss {
        // A corrupt log may not open until its corrupt entries are marked as lost.
        let tip = match archive.tip() {
            Some(tip) if !corruption.is_empty() => tip,
            _ => open()?.state().tip,
        };
        let has = describe(node, tip, &corruption);
        return Ok(format!(
            "{has}\nNot recovered. Recovery loses all later events, including acknowledged ones. To proceed:\n1. \
             Permanently stop all other nodes. A majority of them would otherwise continue as a second \
             cluster.\n2. If several nodes survive, choose the one with the highest term, then the highest \
             entry.\n3. Run this command on that node with --accept-loss.\n"
        ));
    }
    if !corruption.is_empty() {
        mark_corruption_lost(dir)?;
    }
    let survivor = open()?;
    let tip = survivor.state().tip;
    let has = describe(node, tip, &corruption);
    let main_end = |ends: &StreamEnds| ends.get(MAIN_STREAM).copied().unwrap_or(0);
    let next_offset = main_end(&survivor.state().stream_ends()).max(main_end(&stored));
    let epoch = survivor.recover(address, stored)?.epoch;
    Ok(format!(
        "{has}\nnode {node} is now the only member of a new cluster; epoch {epoch} begins at offset \
         {next_offset} of cluster.stream\nStart the engine. Events are stored on only one disk until you add nodes with new ids: \
         eventstream cluster add ID HOST:PORT\n"
    ))
}

/// Describes how much of the log a node has.
fn describe(node: u64, Tip { index, term, next_offset, .. }: Tip, corruption: &[Corruption]) -> String {
    let mut text = format!(
        "the log on node {node} ends at term {term}, entry {index}, and covers the events before offset \
         {next_offset}"
    );
    for part in corruption.iter().filter(|part| !part.entries.is_empty()) {
        text += &format!("\nthe raft log is corrupt in {part}; recovery loses the events that no stream has yet");
    }
    text
}

#[cfg(test)]
mod tests {
    use eventstream_cluster::format::{Identity, Member, State};
    use eventstream_storage::backup::{back_up, check_manifest};
    use eventstream_storage::directory::{DataDirectory, Owner};
    use eventstream_storage::disk;

    use super::*;

    #[test]
    fn a_recovered_backup_is_not_compared_with_its_manifest() {
        let scratch = tempfile::tempdir().unwrap();
        let [source, copy, file] = ["data", "copy", "node.yaml"].map(|name| scratch.path().join(name));
        let (address, identity) = ("127.0.0.1:7401", Identity { cluster: 1, node: 1, epoch: 1, directory: 1 });
        let members = [(1, Member { votes: true, address: address.into(), directory: 1 })].into();
        let state = State { tip: Tip { index: 1, term: 1, ..Tip::default() }, members, ..State::default() };
        let source = DataDirectory::lock_or_make(&source, Owner::this("test", "")).unwrap();
        eventstream_cluster::create(&mut Directory::new(&source.path().join(NAME)).unwrap(), &identity, &state)
            .unwrap();
        back_up(&disk::for_process().unwrap(), &source, &copy, &|_| {}).unwrap();
        let cluster = serde_json::json!({"topics": ["a"], "node": 1, "nodes": [{"id": 1, "address": address}]});
        let config = serde_json::json!({"storage": {"directory": copy}, "cluster": cluster});
        std::fs::write(&file, config.to_string()).unwrap();
        recover(Some(&file), true).unwrap();
        assert_eq!(check_manifest(&DataDirectory::open_read_only(&copy).unwrap()).unwrap(), []);
    }
}
