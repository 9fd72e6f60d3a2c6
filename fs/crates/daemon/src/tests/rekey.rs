//! Nodes with a new authority refuse all certificates of the old one.

use std::sync::Arc;

use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::client::wire::WireError;
use bramble_cluster::frames::{self, FrameProtocol};
use bramble_data_dir::layout::{Layout, Store, load_members};
use bramble_data_dir::tls::{Authority, Credentials};
use bramble_proto::MembersRequest;
use bramble_proto::cluster_client::ClusterClient;
use futures::StreamExt as _;
use raftstore::disk::{CrashMode, Disk as _, RealDisk, SimDisk};

use super::{Lab, create, sees};
use crate::offline::recovery::running_members;
use crate::offline::rekey::RekeyFile;

async fn ask_members(caller: &Credentials, listen: &str) -> Result<(), WireError> {
    let channel = Peers::new(caller.client_config()).channel(listen, Lane::Urgent)?;
    ClusterClient::new(channel).members(MembersRequest {}).await?;
    Ok(())
}

/// Whether the node answers a frame at all, if only with an error. All protocols share the handshake.
async fn answers_frames(caller: &Credentials, listen: &str) -> bool {
    let peers = Peers::new(caller.client_config()).with_frames(caller.frame_client_config().unwrap());
    let Ok(mut connection) = peers.open_frames(listen, FrameProtocol::Propose).await else {
        return false;
    };
    frames::send(&mut connection, &0_u8).await.is_ok()
        && matches!(frames::receive(connection).next().await, Some(Ok(_)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_certificates_of_the_new_authority_are_accepted() {
    let mut lab = Lab::new();
    let nodes = lab.start_three().await;
    create(&nodes[0], "file").await;
    let (layout, forgotten_id) = (nodes[0].store().layout.clone(), nodes[2].id());
    let old = Credentials::load(&nodes[2].store().layout).unwrap();
    let members = nodes
        .iter()
        .map(|node| (node.id(), node.store().config.name.clone()));
    let file = RekeyFile::create(&nodes[0].store().identity.cluster_id, members.collect()).unwrap();
    for node in nodes {
        node.abort().await;
    }
    for index in 0..2 {
        file.install(&lab.store(index)).unwrap();
    }
    let (first, second) = tokio::join!(lab.start(0), lab.start(1));
    let (new, listen) = (
        Credentials::load(&layout).unwrap().authority,
        lab.configs[0].listen.to_string(),
    );
    let issue = |authority| Credentials::issue(authority, "n2", forgotten_id).unwrap();
    for (mut caller, is_accepted) in [
        (issue(&new), true),
        (old.clone(), false),
        (issue(&old.authority), false),
    ] {
        // The caller trusts the node, so only the node can refuse.
        caller.authority = new.clone();
        assert_eq!(ask_members(&caller, &listen).await.is_ok(), is_accepted);
        assert_eq!(answers_frames(&caller, &listen).await, is_accepted);
    }

    let stranger = Authority::create("another cluster").unwrap();
    assert!(
        !ask_members(&issue(&stranger), &listen)
            .await
            .unwrap_err()
            .is_other_authority()
    );
    let store = Store::open(Arc::new(RealDisk), &lab.store(2)).unwrap();
    let running = running_members(&store, load_members(&store.layout))
        .await
        .unwrap();
    assert_eq!(running.len(), 2, "a recovery would start a second cluster");
    drop(store);

    file.install(&lab.store(2)).unwrap();
    let third = lab.start(2).await;
    assert!(third.id() == forgotten_id && sees(&third, "file").await);
    for node in [first, second, third] {
        node.abort().await;
    }
}

#[test]
fn a_power_cut_leaves_the_old_credentials_or_the_new_ones() {
    let layout = |disk: &SimDisk| Layout::new(Arc::new(disk.clone()), "/store".as_ref());
    let [old, new] =
        [(); 2].map(|()| Credentials::issue(&Authority::create("test").unwrap(), "pi", 1).unwrap());
    let before = SimDisk::new();
    old.save(&layout(&before)).unwrap();
    for sync in 1.. {
        for (seed, mode) in (0..16).zip([CrashMode::Before, CrashMode::After].into_iter().cycle()) {
            let disk = before.fork();
            disk.crash_at_sync(sync, mode);
            let is_saved = new.save(&layout(&disk)).is_ok();
            let disk = disk.crash(seed);
            let (after, case) = (layout(&disk), format!("sync {sync}, {mode:?}, seed {seed}"));
            let found = Credentials::load(&after).unwrap();
            assert!(found == new || found == old && !is_saved, "{case}");
            Credentials::finish_save(&after).unwrap();
            assert!(
                !disk.list(&after.tls()).unwrap().contains(&"pending".into()),
                "{case}"
            );
            assert!(Credentials::load(&after).unwrap() == found, "{case}");
            if is_saved {
                return assert!(sync > 8, "each of the four files needs two syncs");
            }
        }
    }
}
