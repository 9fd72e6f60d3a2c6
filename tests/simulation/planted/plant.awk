# Reads bugs.txt. Writes each file that gets a bug below the directory `copy`. Without `copy`, it only checks the list.

# gsub would give & and \ in the new text a meaning.
function replace(text, from, to,    at) {
    at = index(text, from)
    return at ? substr(text, 1, at - 1) to replace(substr(text, at + length(from)), from, to) : text
}

/^[a-z]/ {
    name = $1
    file = $3
    if (!(file in sources)) while ((getline line <file) > 0) sources[file] = sources[file] line "\n"
}

/^- / { old = substr($0, 3) }

/^\+ / {
    count = (length(sources[file]) - length(replace(sources[file], old, ""))) / length(old)
    if (count != 1) {
        print FILENAME ": " file " has the old text of " name " " count " times: adapt the bug to the code" >"/dev/stderr"
        status = 1
    }
    new = replace(replace(substr($0, 3), "BUG", "raftstore::planted::is_on(\"" name "\")"), "OLD", old)
    sources[file] = replace(sources[file], old, new)
}

END {
    if (copy && !status) for (file in sources) printf "%s", sources[file] >(copy "/" file)
    exit status
}
