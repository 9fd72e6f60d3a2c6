//! Chooses the moment to which a site goes back, among those that its snapshots show.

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

/// As a shell takes them, after a space.
pub(super) fn arguments(wanted: &WantedMoment) -> String {
    match wanted {
        WantedMoment::Named(name) => format!(" {}", shell_word(name)),
        WantedMoment::Until(until_s) => day::arguments(*until_s),
        WantedMoment::Newest => String::new(),
    }
}

/// All stacks share the snapshots of the plain files. So a stack's snapshot gets this name if another stack has taken `name`.
pub(super) fn name_with_stack(stack: &str, name: &str) -> String {
    format!("{stack}.{name}")
}

/// Returns a moment that has all targets which existed then. Without a wish, it asks for one.
pub(super) fn choose(site: &Site<'_>, wanted: Option<&WantedMoment>) -> Result<SiteMoment> {
    check_known(site)?;
    let targets = serde_json::to_string(&site.targets)?;
    let mut moments: Vec<SiteMoment> = ask_volumes(site.store, Action::Moments(targets))?;
    if site.stack.is_none() {
        // The administrator expects each part that he has named.
        moments.iter_mut().for_each(|moment| moment.absent.clear());
    } else if site.is_removed {
        // A removed stack changes nothing, so its plain directories still fit the last state of its volumes.
        for moment in moments.iter_mut().filter(|moment| moment.is_removal()) {
            let is_left = |index: &usize| {
                let target = &site.targets[*index];
                matches!(target, RestoreTarget::Plain(_)) && site.exists(target)
            };
            let left = Vec::from_iter(moment.lacking().filter(is_left));
            moment.absent.extend(left);
        }
    }

    let found = match wanted {
        Some(WantedMoment::Named(name)) => find_named(site, &moments, name),
        Some(wanted) => {
            let whole = moments.iter().rev().filter(|moment| moment.is_whole());
            let best = wanted.best(whole);
            best.ok_or_else(|| "no snapshot up to that time has all parts".into())
        }
        None => Err("give a snapshot, as VOLUME@SNAPSHOT or as the last name, or give --date".into()),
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

fn find_named<'m>(site: &Site<'_>, moments: &'m [SiteMoment], name: &str) -> Result<&'m SiteMoment, String> {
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
        (_, [RestoreTarget::Volume(volume)]) => Err(format!("volume {volume} has no snapshot {name}")),
        _ => {
            let names = human_list(lacking.iter().map(|target| site.name_of(target)));
            Err(format!("no snapshot {name} has {names}"))
        }
    }
}

/// The newest moment has the number 1. It comes last, so that it stays on the screen.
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
