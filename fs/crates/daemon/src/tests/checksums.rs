//! Replicas that differ are found, and the odd one is rebuilt.

use raftstore::disk::Disk;
use raftstore::kv::{self, Batch, EngineKind, EngineOptions};

use super::*;
use crate::node::failure::DaemonFailure;

/// Adds a row to a store's metadata behind the program's back.
fn tamper(store: &Path) {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let meta = store.join("meta");
    let names = disk.list(&meta).unwrap();
    let generation = names.iter().find(|name| name.starts_with("gen-")).unwrap();
    let engine = kv::open(
        EngineKind::Fjall,
        &disk,
        &meta.join(generation),
        &EngineOptions::default(),
        Box::new(|error| panic!("{error}")),
    )
    .unwrap();
    // A row outside of all tables, so that only the comparison finds it.
    let row = (Bytes::from_static(b"\xfe"), Some(Bytes::from_static(b"odd")));
    engine.write(Batch { changes: vec![row] }).unwrap();
    engine.flush().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_odd_replica_is_rebuilt() {
    show_log();
    let mut lab = Lab::new();
    let [first, second, third] = lab.start_three().await;
    create(&first, "file").await;
    assert!(sees(&third, "file").await);
    third.stop().await;
    tamper(&lab.store(2));
    let third = lab.start(2).await;

    let compare = async || {
        let done = first.backend().submit(Op::Checkpoint, Bytes::new()).await;
        assert!(matches!(done, Ok(Reply::Done)), "{done:?}");
    };
    compare().await;
    let mut failure = third.failure();
    let failure = tokio::time::timeout(PATIENCE, failure.wait_for(Option::is_some)).await;
    let failure = failure.expect("the difference was not found").unwrap().clone();
    assert!(
        matches!(failure, Some(DaemonFailure::MetadataDamaged(_))),
        "{failure:?}"
    );
    for node in [&first, &second] {
        until("the others to tell", async || {
            let warnings = node.inspector().status().await.warnings;
            warnings.iter().any(|warning| warning.starts_with("at log entry"))
        })
        .await;
    }
    third.stop().await;

    let third = lab.start(2).await;
    assert!(sees(&third, "file").await);
    compare().await;
    until("all to agree", async || {
        let mut warnings = Vec::new();
        for node in [&first, &second, &third] {
            warnings.extend(node.inspector().status().await.warnings);
        }
        !warnings.iter().any(|warning| warning.starts_with("at log entry"))
    })
    .await;
    for node in [first, second, third] {
        node.stop().await;
    }
}
