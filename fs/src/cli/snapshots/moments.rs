//! Chooses the moment to which `bramble volume restore` takes a site back.
//!
//! A *site* is the set of volumes and directories that go back together, and its *targets* or *parts* are
//! these. A *moment* is the set of their snapshots with one name. The daemon lists the moments. In each, a
//! part
//!
//! - has a version, or
//! - is *absent*: it did not exist then, so the restore leaves it as it is, or
//! - is *lacking*: it existed or may have, but no snapshot of it is left.
//!
//! A moment with a lacking part is never chosen, because the site would become a mix of old and new files.
//! The administrator chooses by name or by time. If he does neither, he gets a numbered list to choose from.

use anyhow::{Result, anyhow, bail};
use bramble_base::human::moment::WantedMoment;
use bramble_base::human::{human_list, human_table};
use bramble_proto::volume_request::Action;
use bramble_volumes::{RestoreTarget, SiteMoment};
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::meta::VolumeError;

use crate::cli::site::{Site, shell_word};
use crate::cli::site_restore::time_with_age;
use crate::command::admin::ask_volumes;
use crate::command::{day, terminal};

const LISTING_ADVICE: &str = "`bramble volume ls` and `bramble backup ls` show what is saved";

/// Why the command's arguments select no moment.
#[derive(Debug, thiserror::Error)]
enum NoMoment {
    #[error("give a snapshot, as VOLUME@SNAPSHOT or as the last name, or give --date")]
    NotGiven,
    #[error("no snapshot up to that time has all parts")]
    NoneUpToTime,
    #[error("volume {volume} has no snapshot {name}")]
    VolumeLacking { volume: String, name: String },
    #[error("no snapshot {name} has {parts}")]
    PartsLacking { name: String, parts: String },
}

/// The arguments that select `wanted`, with a leading space, for a command that a message suggests.
pub(super) fn arguments(wanted: &WantedMoment) -> String {
    match wanted {
        WantedMoment::Named(name) => format!(" {}", shell_word(name)),
        WantedMoment::Until(until_s) => day::arguments(*until_s),
        WantedMoment::Newest => String::new(),
    }
}

/// The name that a stack's snapshot gets if another stack has taken `name`. That can happen because all
/// stacks share the snapshots of the plain directories.
pub(super) fn name_with_stack(stack: &str, name: &str) -> String {
    format!("{stack}.{name}")
}

/// Returns the moment that `wanted` selects. It has all targets that existed then. If `wanted` is `None`, the
/// function asks on the terminal. If it finds no moment, its error lists those that could be chosen.
pub(super) fn choose(site: &Site<'_>, wanted: Option<&WantedMoment>) -> Result<SiteMoment> {
    check_known(site)?;
    let targets = serde_json::to_string(&site.targets)?;
    let mut moments: Vec<SiteMoment> = ask_volumes(site.store, Action::Moments(targets))?;

    if site.stack.is_none() {
        // The administrator expects each part that he has named to come back. So an absent part counts as lacking.
        for moment in &mut moments {
            moment.absent.clear();
        }
    } else if site.is_removed {
        // The removal of a stack's volumes takes snapshots of these volumes, but none of the stack's plain
        // directories. A removed stack writes nothing, so those directories still fit that moment as they
        // are. They count as absent, and stay.
        for moment in moments.iter_mut().filter(|moment| moment.is_removal()) {
            let is_left = |index: &usize| {
                let target = &site.targets[*index];
                matches!(target, RestoreTarget::Plain(_)) && site.exists(target)
            };
            let left: Vec<usize> = moment.lacking().filter(is_left).collect();
            moment.absent.extend(left);
        }
    }

    let found = match wanted {
        Some(WantedMoment::Named(name)) => find_named(site, &moments, name),
        Some(wanted) => {
            let whole = moments.iter().rev().filter(|moment| moment.is_whole());
            let best = wanted.best(whole);
            best.ok_or(NoMoment::NoneUpToTime)
        }
        None => Err(NoMoment::NotGiven),
    };
    let why = match found {
        Ok(moment) => return Ok(moment.clone()),
        Err(why) => why,
    };

    moments.retain(SiteMoment::is_whole);
    if moments.is_empty() {
        bail!("{why}. Nothing was changed. {LISTING_ADVICE}");
    }

    let list = numbered_list(&moments, SystemClock.wall().sec);
    let answer = match wanted {
        None => terminal::ask(&format!("{list}Go back to which number?")),
        Some(_) => None,
    };
    match answer {
        Some(answer) => with_number(moments, &answer),
        None => bail!(
            "{why}. Nothing was changed. The moments are:\n{}",
            list.trim_end()
        ),
    }
}

/// Fails if a target names a volume of which the cluster knows neither a directory nor a snapshot.
fn check_known(site: &Site<'_>) -> Result<()> {
    for target in &site.targets {
        if let RestoreTarget::Volume(volume) = target
            && site.list.directory_of(volume).is_none()
            && site
                .list
                .all_snapshots()
                .all(|snapshot| snapshot.volume != *volume)
        {
            return Err(VolumeError::Unknown(volume.clone()).into());
        }
    }
    Ok(())
}

/// The moment called `name`, if it lacks no part. For a stack, a moment called STACK.NAME takes precedence.
fn find_named<'m>(
    site: &Site<'_>,
    moments: &'m [SiteMoment],
    name: &str,
) -> Result<&'m SiteMoment, NoMoment> {
    let find = |name: String| WantedMoment::Named(name).best(moments);
    let own = site
        .stack
        .as_ref()
        .and_then(|stack| find(name_with_stack(stack, name)));
    let moment = own.or_else(|| find(name.into()));
    let lacking: Vec<_> = match moment {
        Some(moment) => moment.lacking().map(|index| &site.targets[index]).collect(),
        None => site.targets.iter().collect(),
    };

    match (moment, &lacking[..]) {
        (Some(moment), []) => Ok(moment),
        (_, [RestoreTarget::Volume(volume)]) => Err(NoMoment::VolumeLacking {
            volume: volume.clone(),
            name: name.into(),
        }),
        _ => Err(NoMoment::PartsLacking {
            name: name.into(),
            parts: human_list(lacking.iter().map(|target| site.name_of(target))),
        }),
    }
}

/// A table of `moments`, which come oldest first. The newest has the number 1, and is printed last, so that
/// it stays on the screen.
fn numbered_list(moments: &[SiteMoment], now_s: i64) -> String {
    let row = |(index, moment): (usize, &SiteMoment)| {
        let number = moments.len() - index;
        [
            format!("{number:5}"),
            time_with_age(moment.created_s, now_s),
            moment.name.clone(),
        ]
    };
    let rows: Vec<_> = moments.iter().enumerate().map(row).collect();
    human_table(&rows, "  ")
}

/// The moment that has the number `answer` in [`numbered_list`].
fn with_number(moments: Vec<SiteMoment>, answer: &str) -> Result<SiteMoment> {
    let newer = answer
        .parse::<usize>()
        .ok()
        .and_then(|number| number.checked_sub(1));
    newer
        .and_then(|newer| moments.into_iter().nth_back(newer))
        .ok_or_else(|| anyhow!("no moment has the number {answer:?}. Nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_count_back_from_the_newest_moment() {
        let moments = [("old", 0), ("new", 7200)].map(|(name, created_s)| SiteMoment {
            name: name.into(),
            created_s,
            versions: Vec::new(),
            absent: [].into(),
        });
        assert_eq!(
            numbered_list(&moments, 7500),
            "    2  1970-01-01 00:00 UTC (2 hours ago)    old\n    1  1970-01-01 02:00 UTC (5 minutes ago)  new\n"
        );

        let name_of = |answer| {
            with_number(moments.to_vec(), answer)
                .ok()
                .map(|moment| moment.name)
        };
        assert_eq!(name_of("1").as_deref(), Some("new"));
        assert_eq!(name_of("2").as_deref(), Some("old"));
        assert_eq!(["", "0", "3", "y"].map(name_of), [None, None, None, None]);
    }
}
