//! The programs and parameters of the public benchmarks.

use super::scores::{self, Score};

/// Shell functions for the scripts of all jobs.
///
/// Without `refill_buffers`, fio would write nearly the same block again and again, which Bramble compresses. A job that reads ends
/// after one pass, because a second one would come from memory. kbench's processes therefore get a part of the file each.
pub(super) const FUNCTIONS: &str = r#"
    any_fio() { fio --name=job --filename=file --refill_buffers --group_reporting --output-format=json --runtime="$DURATION" "$@"; }
    make_file() { head -c "$1" /dev/urandom >file; }
    kbench() { any_fio --ioengine=libaio --direct=1 --randrepeat=0 "$@"; }
    kbench_iops() { kbench --bs=4k --iodepth=128 --numjobs=8 --size=32m --offset_increment=32m "$@"; }
    kbench_bandwidth() { kbench --bs=128k --iodepth=16 --numjobs=4 --size=64m --offset_increment=64m "$@"; }
    kbench_latency() { kbench --bs=4k --iodepth=1 --size=256m "$@"; }
    card_test() { any_fio --ioengine=libaio --direct=1 --iodepth=4 --size=64m --end_fsync=1 "$@"; }
    fileio() { sysbench fileio --file-total-size=256M --time="$DURATION" "$@"; }

    as_postgres() { runuser -u postgres -- env PATH="$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH" PGHOST=/run/postgres "$@"; }
    start_postgres() {
        install -d -o postgres /run/postgres postgres
        as_postgres initdb --no-sync postgres
        as_postgres pg_ctl start -D postgres -l /run/postgres/log -o "-k /run/postgres -c listen_addresses= -c shared_buffers=$1"
        as_postgres pgbench --initialize --quiet --scale=10
        as_postgres psql -c checkpoint
    }
    stop_postgres() { [ ! -d postgres ] || as_postgres pg_ctl stop -D postgres -m immediate; }
    transact() { as_postgres pgbench --no-vacuum --client=4 --jobs=2 --time="$DURATION" "$@"; }
    read_tables() { as_postgres psql -c 'create extension pg_prewarm' -c "select pg_prewarm(oid) from pg_class where relname ~ '^pgbench'"; }
"#;

pub(super) struct PublicJob {
    /// It ends with the unit of the score.
    pub name: &'static str,
    /// Makes the files, on devices without limits.
    pub prepare: &'static str,
    /// The hosts drop the cached pages of their devices before the job.
    pub is_cold: bool,
    pub warm_up: &'static str,
    pub run: &'static str,
    pub score: fn(&str) -> Option<Score>,
}

const fn job(
    name: &'static str,
    prepare: &'static str,
    run: &'static str,
    score: fn(&str) -> Option<Score>,
) -> PublicJob {
    PublicJob {
        name,
        prepare,
        is_cold: false,
        warm_up: "",
        run,
        score,
    }
}

impl PublicJob {
    const fn cold(self) -> Self {
        Self {
            is_cold: true,
            ..self
        }
    }

    const fn after(self, warm_up: &'static str) -> Self {
        Self { warm_up, ..self }
    }
}

/// pgbench's tables take 150 MiB.
#[rustfmt::skip]
pub(super) const PUBLIC_JOBS: [PublicJob; 20] = [
    job("pgbench, tps", "start_postgres 128MB", "transact", scores::pgbench).after("read_tables"),
    job("pgbench with one client, tps", "start_postgres 128MB", "transact --client=1 --jobs=1", scores::pgbench).after("read_tables"),
    job("pgbench -S within its buffers, tps", "start_postgres 256MB", "transact -S", scores::pgbench).after("read_tables"),
    job("pgbench -S with five times its buffers, tps", "start_postgres 30MB", "transact -S", scores::pgbench).after("read_tables"),

    job("sysbench random reads and writes, IOPS", "fileio prepare", "fileio --file-test-mode=rndrw run", scores::sysbench),
    job("sysbench sequential overwrites, IOPS", "fileio prepare", "fileio --file-test-mode=seqrewr run", scores::sysbench),

    job("fs_mark with one thread, files/s", "", r#"fs_mark -d files -l /dev/null -s 51200 -n "$FILES""#, scores::fs_mark),
    job("fs_mark with four threads, files/s", "", r#"fs_mark -d files -l /dev/null -s 4096 -t 4 -n $((FILES / 2))"#, scores::fs_mark),
    job("dbench with one client, MB/s", "", r#"dbench -t "$DURATION" 1"#, scores::dbench),
    job("dbench with six clients, MB/s", "", r#"dbench -t "$DURATION" 6"#, scores::dbench),

    job("kbench random reads, IOPS", "make_file 256M", "kbench_iops --rw=randread", scores::fio_iops).cold(),
    job("kbench random writes, IOPS", "make_file 256M", "kbench_iops --rw=randwrite --time_based", scores::fio_iops),
    job("kbench sequential reads, MiB/s", "make_file 256M", "kbench_bandwidth --rw=read", scores::fio_mib).cold(),
    job("kbench sequential writes, MiB/s", "make_file 256M", "kbench_bandwidth --rw=write --time_based", scores::fio_mib),
    job("kbench single reads, IOPS", "make_file 256M", "kbench_latency --rw=randread", scores::fio_iops).cold(),
    job("kbench single writes, IOPS", "make_file 256M", "kbench_latency --rw=randwrite --time_based", scores::fio_iops),

    job("card test sequential writes, MiB/s", "make_file 64M", "card_test --rw=write --bs=512k", scores::fio_mib),
    job("card test random writes, IOPS", "make_file 64M", "card_test --rw=randwrite --bs=4k", scores::fio_iops),
    job("card test random reads, IOPS", "make_file 64M", "card_test --rw=randread --bs=4k", scores::fio_iops).cold(),

    job("etcd appends, IOPS", "", "any_fio --rw=write --ioengine=sync --fdatasync=1 --size=22m --bs=2300", scores::fio_iops),
];
