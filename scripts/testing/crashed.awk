# A test binary that has crashed names no failed test, so a record would take the crash for an interruption. This prints
# the missing lines, in the binary's own form.
#
#   awk -f crashed.awk OUTPUT ARGUMENTS    ARGUMENTS has one on each line. The names of the tests follow `--exact`.
#
# With one thread, the output reports the test that was running. With several, each test without a result is a suspect. A crash
# after the last result counts against all tests.

function blame(name) {
    print "test " name " ... FAILED <0.000s>"
    blamed++
}

FILENAME == ARGV[1] {
    if (/^test [^ ]* \.\.\./) running = $2
    if (/(ok|FAILED) <[0-9.]*s>$/) {
        has_result[running] = 1
        running = ""
    }
}

FILENAME == ARGV[2] {
    if (are_names && !/^-/) names[$0] = 1
    if ($0 == "--exact") are_names = 1
}

END {
    print "\nthe test program has ended early"
    if (running != "") blame(running)
    else for (name in names) if (!(name in has_result)) blame(name)
    if (!blamed) for (name in names) blame(name)
}
