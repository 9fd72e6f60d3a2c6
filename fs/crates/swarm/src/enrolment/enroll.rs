//! Brings this machine into the cluster's Swarm, step by step. `bramble bootstrap` runs this.
//!
//! **Problem.** Several machines can bootstrap at once, and each can die at any step. They must still end up
//! in one Swarm.
//!
//! **Method.** [`Enroll::run`] reads the state of the local Docker, the record of the cluster's Swarm, and
//! the reports of all daemons. [`rules::next_step`] picks one step from these, the loop carries it out, and
//! reads again. No progress is stored, so an interrupted command can simply be repeated.
//!
//! Three rules prevent a second Swarm:
//!
//! - A file lock in the shared filesystem lets one machine at a time create or join a Swarm.
//! - A machine that was cut off may have lost that lock unawares. So the record is written only once, and a
//!   machine that finds another Swarm recorded leaves the one that it has just created.
//! - A machine can die between creating a Swarm and recording it. So the rules create none while a node does
//!   not answer.

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;

use crate::docker::{Docker, DockerError};
use crate::enrolment::rules::{self, EnrollStep, Enrolled, NodeSwarmReport};

/// The file of the [`SwarmRegister`], in the directory `.bramble` of the filesystem.
pub const RECORD_NAME: &str = "swarm.json";

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many checks may end in a wait before the command gives up. Swarm takes up to a minute to consider a
/// machine dead, and all Docker daemons may just be starting.
const CHECKS_MAX: u32 = 150;
/// Ends a loop that never settles. Joining needs far fewer steps.
const STEPS_MAX: u32 = 64;
/// Attempts to join.
const JOINS_MAX: u32 = 5;

/// The daemons of the cluster's nodes, including this one's.
#[async_trait]
pub trait SwarmPeers: Send + Sync {
    /// Returns what each daemon reports about Swarm on its machine.
    async fn reports(&self) -> anyhow::Result<Vec<NodeSwarmReport>>;
    /// Asks the node `via`, whose machine manages the Swarm, to remove a dead machine.
    async fn remove(&self, via: &str, node_id: &str) -> anyhow::Result<()>;
}

/// While this lock exists, no other machine of the cluster joins or creates a Swarm.
pub trait EnrollLock: Send {}

/// Records which Swarm is the cluster's, for all machines.
#[async_trait]
pub trait SwarmRegister: Send + Sync {
    /// Waits until no other machine is joining, and keeps the others from it. The lock ends with this
    /// process, and with this machine.
    async fn hold(&self) -> anyhow::Result<Box<dyn EnrollLock>>;
    /// Returns the id of the cluster's Swarm, if one is recorded.
    fn recorded(&self) -> anyhow::Result<Option<String>>;
    /// Records a Swarm, unless one is recorded already. Returns the recorded one.
    fn record(&self, swarm_id: &str) -> anyhow::Result<String>;
}

/// Why this machine is not in the Swarm.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnrollError {
    /// Docker on this machine has failed.
    #[error(transparent)]
    Docker(#[from] DockerError),
    /// It is not allowed, or took too long. The text says what to do.
    #[error("{0}")]
    Refused(String),
}

impl From<anyhow::Error> for EnrollError {
    fn from(error: anyhow::Error) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Brings this machine into the cluster's Swarm.
pub struct Enroll<'a> {
    /// This node's name in the cluster.
    pub name: &'a str,
    /// Docker on this machine.
    pub docker: &'a dyn Docker,
    /// The daemons of all nodes.
    pub peers: &'a dyn SwarmPeers,
    /// The record of the cluster's Swarm.
    pub register: &'a dyn SwarmRegister,
    /// This machine's address in the Swarm.
    pub advertise: IpAddr,
    /// Prints a message for the administrator.
    pub say: &'a (dyn Fn(&str) + Sync),
}

impl Enroll<'_> {
    /// Adds this machine to the Swarm. Harmless to repeat.
    ///
    /// # Errors
    /// [`EnrollError`] says what to do.
    pub async fn run(&self) -> Result<Enrolled, EnrollError> {
        let refused = EnrollError::Refused;
        let _hold = self.register.hold().await?;

        let mut last_reason = String::new();
        let mut checks = 0;
        let mut joins = 0;
        for _ in 0..STEPS_MAX {
            match self.next(&mut last_reason, &mut checks).await? {
                EnrollStep::Done(enrolled) => return Ok(enrolled),
                EnrollStep::Join { .. } if joins == JOINS_MAX => {
                    return Err(refused("Docker does not join the Swarm; its log says why".into()));
                }
                step => {
                    joins += u32::from(matches!(step, EnrollStep::Join { .. }));
                    self.carry_out(step).await?;
                }
            }
        }
        Err(refused("the Swarm keeps changing: repeat this command".into()))
    }

    /// Returns the next step that is not a wait. `checks` counts the waits of the whole run. `last_reason` is
    /// the reason that was printed last, so that it is not printed again each second.
    async fn next(&self, last_reason: &mut String, checks: &mut u32) -> Result<EnrollStep, EnrollError> {
        loop {
            match self.check().await? {
                EnrollStep::Refuse(why) => return Err(EnrollError::Refused(why)),
                EnrollStep::Wait(why) => {
                    *checks += 1;
                    if *checks > CHECKS_MAX {
                        return Err(EnrollError::Refused(why));
                    }
                    if why != *last_reason {
                        (self.say)(&format!("waiting: {why}"));
                        *last_reason = why;
                    }
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                step => return Ok(step),
            }
        }
    }

    /// Reads the present state, and asks the rules for the next step.
    async fn check(&self) -> Result<EnrollStep, EnrollError> {
        let own = match self.docker.own().await {
            Ok(own) => own,
            Err(error @ DockerError::Silent(..)) => return Ok(EnrollStep::Wait(error.to_string())),
            Err(error) => return Err(error.into()),
        };

        let recorded = self.register.recorded()?;
        let views = self.peers.reports().await?;
        Ok(rules::next_step(self.name, &own, recorded.as_deref(), &views))
    }

    async fn carry_out(&self, step: EnrollStep) -> Result<(), EnrollError> {
        match step {
            EnrollStep::Done(_) | EnrollStep::Wait(_) | EnrollStep::Refuse(_) => {}
            EnrollStep::Record(id) => {
                self.register.record(&id)?;
            }
            EnrollStep::Make => self.make().await?,
            EnrollStep::Remove { via, dead } => {
                (self.say)(&format!(
                    "removing the dead {} ({}) from the Swarm, through {via}",
                    dead.hostname, dead.id
                ));
                self.peers.remove(&via, &dead.id).await?;
            }
            EnrollStep::Join {
                as_manager,
                managers,
                token,
            } => {
                let role = if as_manager { "manager" } else { "worker" };
                (self.say)(&format!(
                    "joining the Swarm as {role}, through {}",
                    managers.join(", ")
                ));
                let joined = self.docker.join(self.advertise, &managers, &token).await;
                // Docker may keep trying by itself. The next check will show that.
                if let Err(error) = joined {
                    (self.say)(&error.to_string());
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        }
        Ok(())
    }

    /// Creates a Swarm. If another one was recorded meanwhile, this machine leaves its new one, which nobody
    /// has used.
    async fn make(&self) -> Result<(), EnrollError> {
        (self.say)("making a Swarm");
        self.docker.init(self.advertise).await?;
        let own = self.docker.own().await?;
        let id = own
            .swarm_id
            .ok_or_else(|| EnrollError::Refused("Docker has made a Swarm that it does not manage".into()))?;

        let recorded = self.register.record(&id)?;
        if recorded != id {
            (self.say)("another machine has made a Swarm meanwhile: leaving this one");
            self.docker.leave().await?;
        }
        Ok(())
    }
}
