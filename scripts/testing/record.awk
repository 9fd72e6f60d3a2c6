# Says what each test or step of the gate still owes, from the results so far. Prints "NAME STATE FAILURES LATE".
#
#   awk -f record.awk HISTORY NAMES    HISTORY has the lines "NAME ok", "NAME late" and "NAME FAILED", the oldest first.
#                                      A line "run" begins each run of the gate. "NAME stale" says that the test's input has changed.
#
# The STATE is `passed`, `due` or `failed`. A missed time gets one more attempt. Any other failure stands until the next run,
# and only five passes in a row then make up for it.

BEGIN { PASSES_AFTER_FAILURE = 5 }

function fail(name) {
    failures[name]++
    owed[name] = PASSES_AFTER_FAILURE
    failed_in[name] = run
    is_late[name] = 0
}

FILENAME == ARGV[1] && $0 == "run" { run++; next }

FILENAME == ARGV[1] {
    if (!($1 in owed)) owed[$1] = 1
    if ($2 == "ok") {
        owed[$1]--
        is_late[$1] = 0
    } else if ($2 == "stale") {
        if (owed[$1] < 1) owed[$1] = 1
    } else if ($2 == "late" && !is_late[$1]) {
        lates[$1]++
        is_late[$1] = 1
    } else {
        fail($1)
    }
}

FILENAME == ARGV[2] {
    state = "due"
    if (($1 in failed_in) && failed_in[$1] == run) state = "failed"
    else if (($1 in owed) && owed[$1] <= 0 && !is_late[$1]) state = "passed"
    print $1, state, failures[$1] + 0, lates[$1] + 0
}
