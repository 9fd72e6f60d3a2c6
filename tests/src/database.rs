//! PostgreSQL and MariaDB with their data on a mount.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use crate::run::try_sh;
use crate::{Cluster, sh, try_run};

const AS_NOBODY: &str = "exec setpriv --reuid nobody --regid nogroup --clear-groups";

/// The shell commands of a database. They run in a local directory, in which `data` leads to the mount.
pub struct Product {
    pub name: &'static str,
    /// Creates the directory `initial`.
    pub install: &'static str,
    pub server: &'static str,
    /// Runs the statements of its standard input, and ends at the first error.
    pub client: &'static str,
    /// Ends all processes of the server at once.
    pub abort_signal: &'static str,
}

pub const POSTGRESQL: Product = Product {
    name: "PostgreSQL",
    install: "$(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1) --no-sync --no-locale -U root initial",
    server: "$(ls -v /usr/lib/postgresql/*/bin/postgres | tail -n 1) -D $PWD/data -k $PWD -h ''",
    client: "psql -XqAt -v ON_ERROR_STOP=1 -h $PWD -p 5432 -U root postgres",
    abort_signal: "-QUIT",
};

pub const MARIADB: Product = Product {
    name: "MariaDB",
    install: bramble_hosts::install_mariadb!("--datadir=$PWD/initial"),
    server: "/usr/sbin/mariadbd --no-defaults --skip-networking --datadir=$PWD/data --socket=$PWD/socket --pid-file=$PWD/pid",
    client: "mariadb --no-defaults --unbuffered -N -uroot -S $PWD/socket test",
    abort_signal: "-KILL",
};

impl Product {
    /// Creates an empty database in `data`.
    pub fn install(&self, cluster: &Cluster, data: &Path) {
        let dir = cluster.local_dir(self.name);
        sh(
            &dir,
            &format!("chown nobody .; chmod 755 . ..; {AS_NOBODY} {}", self.install),
        );
        sh(
            &dir,
            &format!(
                "cp -a --sparse=always initial/. {0}; ln -s {0} data; sync data/..",
                data.display()
            ),
        );
    }
}

fn shell(dir: &Path, script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", &format!("{AS_NOBODY} {script}")])
        .current_dir(dir)
        .stdin(Stdio::null());
    command
}

/// A running server. Dropping it aborts the server.
pub struct Database {
    pub product: &'static Product,
    dir: PathBuf,
    process: Child,
}

impl Database {
    /// Starts an installed database, and does not wait until it is ready.
    #[must_use]
    pub fn start(cluster: &Cluster, product: &'static Product) -> Self {
        let dir = cluster.local_dir(product.name);
        let log = File::create(dir.join("log")).unwrap();
        let process = shell(&dir, product.server).stderr(log).spawn().unwrap();
        cluster.janitor().add_pid(process.id());
        Self {
            product,
            dir,
            process,
        }
    }

    /// # Panics
    /// If the server has ended.
    pub fn try_query(&mut self, statement: &str) -> Output {
        assert_eq!(self.process.try_wait().unwrap(), None);
        try_sh(
            &self.dir,
            &format!("echo '{statement};' | {}", self.product.client),
        )
    }

    pub fn has_ended(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// A client with pipes for its statements and answers.
    #[must_use]
    pub fn client(&self) -> Command {
        let mut command = shell(&self.dir, self.product.client);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.join("log")).unwrap_or_default());
        }
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = try_run(
                "kill",
                [self.product.abort_signal, &self.process.id().to_string()],
            );
            let _ = self.process.wait();
        }
    }
}
