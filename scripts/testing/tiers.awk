# Prints "NAME TIER GROUP BINARY..." for each cluster test. Fails if a test would run nowhere, or an entry is stale.
#
#   awk -f tiers.awk TIERS IGNORED TESTS    TIERS is tests/tiers.txt. The others are outputs of `--list`.

function refuse(reason) {
    print ARGV[1] ": " reason >"/dev/stderr"
    status = 1
}

FILENAME == ARGV[1] && NF && !/^#/ {
    prefix = $1
    if (prefix in entries) refuse(prefix " is listed twice")
    $1 = ""
    entries[prefix] = $0
    if (!/^ ((quick|all|release) (busy|mixed|programs|waiting|alone)|full (alerts|backups|guests|kubernetes|measurements|monitoring|sites|outages|spare-card|traefik|upgrade)|child)( |$)/)
        refuse(prefix " has an unknown tier or group")
}

FILENAME == ARGV[2] && sub(/: test$/, "") { ignored[$0] = 1 }

FILENAME == ARGV[3] && sub(/: test$/, "") {
    longest = ""
    name = $0
    sub(/^[a-z]+::/, "", name)
    for (prefix in entries) if (index(name, prefix) == 1 && length(prefix) > length(longest)) longest = prefix
    used[longest] = 1
    entry = longest == "" ? " all busy" : entries[longest]
    needs_ignore = entry ~ /^ (full|child)/
    if (($0 in ignored) && !needs_ignore) refuse($0 " has #[ignore], so give it the tier full")
    if (!($0 in ignored) && needs_ignore) refuse($0 " needs #[ignore] in this tier")
    print $0 entry
}

END {
    for (prefix in entries) if (!(prefix in used)) refuse(prefix " decides no test: correct or remove it")
    exit status
}
