//! The three machines of a trial. Clients use them while faults switch them off and on.

use std::process::Command;
use std::sync::{Mutex, RwLock};
use std::time::{Duration, Instant};

use crate::machine::BootedMachine;
use crate::{outcome, wait_for_ok};

use super::{Home, PAUSE, Pi};

const PATIENCE: Duration = Duration::from_secs(240);
/// Each listing of the ports walks the sockets of all machines. One for each client would take half a core.
const PORTS_AGE_MAX: Duration = Duration::from_millis(400);

pub struct Host<'a> {
    pub name: String,
    pub home: &'a Home,
    pi: &'a Pi<'a>,
    booted: RwLock<Option<BootedMachine<'a>>>,
    ports: Mutex<Option<(Instant, Vec<u16>)>>,
}

impl<'a> Host<'a> {
    pub fn new(home: &'a Home, pi: &'a Pi<'a>, booted: BootedMachine<'a>) -> Self {
        Self {
            name: format!("pi-{}", pi.host),
            home,
            pi,
            booted: RwLock::new(Some(booted)),
            ports: Mutex::default(),
        }
    }

    /// `None` while the machine is off.
    pub fn with<T>(&self, action: impl FnOnce(&BootedMachine<'a>) -> T) -> Option<T> {
        self.booted.read().unwrap().as_ref().map(action)
    }

    pub fn has_server_on(&self, port: u16) -> bool {
        let mut known = self.ports.lock().unwrap();
        known.take_if(|(listed_at, _)| listed_at.elapsed() > PORTS_AGE_MAX);
        let list = || {
            (
                Instant::now(),
                self.with(BootedMachine::listening_ports).unwrap_or_default(),
            )
        };
        known.get_or_insert_with(list).1.contains(&port)
    }

    pub fn run(&self, script: &str) -> String {
        self.with(|machine| machine.run(script))
            .expect("the machine is on")
    }

    /// Does not keep the machine from being switched off.
    pub fn try_run(&self, script: &str) -> Result<String, String> {
        let mut command: Command = self.with(|machine| machine.command(script)).ok_or("it is off")?;
        outcome(&command.output().unwrap())
    }

    /// Repeats the script until it succeeds. Swarm refuses commands during its elections.
    pub fn insist(&self, script: &str) -> String {
        wait_for_ok(script, PATIENCE, || {
            self.try_run(script).inspect_err(|_| std::thread::sleep(PAUSE))
        })
    }

    pub fn switch_off(&self) -> BootedMachine<'a> {
        self.booted.write().unwrap().take().expect("the machine is on")
    }

    /// The other machines get no last packet.
    pub fn cut_power(&self) {
        self.with(|machine| machine.set_cable(&self.home.switch, false));
        self.switch_off().cut_power();
    }

    pub fn boot(&self) {
        let booted = self.home.boot(self.pi);
        *self.booted.write().unwrap() = Some(booted);
    }

    pub fn address(&self) -> String {
        format!("10.77.0.{}", self.pi.host)
    }
}
