//! An administrator who creates, limits, snapshots, clones, restores and removes volumes, each time on a random node.
//! Programs have uncommitted changes in the directory (the *site*) and beside it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{QuotaSet, VolumeCreate, VolumeRemove, VolumeSet};
use bramble_tests::consistency::mount::ProgramHost;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use crate::cluster::Cluster;
use crate::tenant::Tenant;
use crate::{admin, os, trace};

const SITES_MAX: usize = 8;
const TENANTS: usize = 2;

/// The commands for one site, and whether its files stay.
fn commands_for(top: &str, site: &str) -> (Vec<Action>, bool) {
    let (name, path) = (format!("{top}-{site}"), format!("{top}/{site}"));
    let size = [("size".to_owned(), "4M".to_owned())];
    let create = Action::Create(VolumeCreate {
        name: name.clone(),
        options: [("path".to_owned(), path.clone())].into(),
        ..VolumeCreate::default()
    });
    let (kind, force) = os::random(|rng| (rng.random_range(0..6), rng.random_bool(0.8)));
    let remove = Action::Remove(VolumeRemove {
        name: name.clone(),
        keep: Some(false),
        force,
        ..VolumeRemove::default()
    });
    match kind {
        0 => (
            vec![Action::Quota(QuotaSet {
                path,
                options: size.into(),
            })],
            true,
        ),
        1 => (vec![create], true),
        2 => (
            vec![
                create,
                Action::Set(VolumeSet {
                    name,
                    options: size.into(),
                }),
                remove,
            ],
            false,
        ),
        3 => {
            let clone = VolumeCreate {
                name: format!("{name}-clone"),
                source_volume: name,
                ..VolumeCreate::default()
            };
            (vec![create, Action::Create(clone), remove], false)
        }
        4 => {
            let keep = Action::Remove(VolumeRemove {
                name,
                keep: Some(true),
                ..VolumeRemove::default()
            });
            (vec![create.clone(), keep.clone(), create, keep], true)
        }
        _ => {
            let (snapshot, restore) = (admin::snapshot(&[&name], "s"), admin::restore(&[&name], "s"));
            (vec![create, Action::Snapshot(snapshot), restore, remove], false)
        }
    }
}

/// Works until `stop` is set, and then checks the programs' files. Returns how many commands have succeeded.
pub fn work(cluster: &Cluster, hosts: &[Arc<dyn ProgramHost>], round: &str, stop: &AtomicBool) -> u64 {
    let top = format!("sites-{round}");
    let nodes = os::random(|rng| (0..hosts.len()).sample(rng, TENANTS));
    let start = |node: usize| Some((node, Tenant::new(&*hosts[node], node, &top).ok()?));
    let mut tenants: Vec<_> = nodes.into_iter().filter_map(start).collect();
    let mut succeeded = 0;
    for site in (0..SITES_MAX).map(|site| format!("site{site}")) {
        let (commands, stays) = commands_for(&top, &site);
        if let Some((_, tenant)) = tenants
            .first()
            .filter(|_| os::random(|rng| rng.random_ratio(1, 12)))
        {
            let _ = tenant.enlarge(&site);
        }
        for command in commands.into_iter().take_while(|_| !stop.load(Ordering::Relaxed)) {
            let (node, site) = (os::random(|rng| cluster.nodes.choose(rng).unwrap()), &site);
            let dirs: Vec<_> = tenants.iter().map(|(_, tenant)| tenant.enter(site)).collect();
            hosts[0].pause(Duration::from_millis(os::random(|rng| rng.random_range(0..100))));
            scope(|scope| {
                for ((_, tenant), dir) in tenants.iter_mut().zip(dirs) {
                    scope.spawn(move || dir.map(|dir| tenant.burst(&*dir, site, stays)));
                }
                trace::detail(node.host, format_args!("command {command:?}"));
                // A fault or an open file can make any command fail.
                let outcome = admin::volume(node, command);
                trace::detail(node.host, format_args!("command ends: {outcome:?}"));
                succeeded += u64::from(outcome.is_ok());
            });
        }
    }
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(500));
    }
    for (node, tenant) in &tenants {
        tenant.verify(&*hosts[*node]);
    }
    succeeded
}
