# Draws the picture of README.md from the tables of docs/PERFORMANCE.md, and prints it as SVG.
#
#   awk -f picture.awk docs/PERFORMANCE.md

# Draws the bars of one row of a table. Each row has its own scale, which begins at 0.
function bars(x, y, key, title,    cells, values, at, highest, width) {
    if (!(key in rows)) {
        print FILENAME " has no row '" key "'" >"/dev/stderr"
        exit 1
    }
    split(rows[key], cells, / *\| */)
    for (at = 1; at <= 3; at++) {
        sub(/ .*/, "", cells[at + 2])
        values[at] = cells[at + 2]
        gsub(/,/, "", values[at])
        if (values[at] + 0 > highest) highest = values[at] + 0
    }
    text(x, y, "", title)
    for (at = 1; at <= 3; at++) {
        width = int(250 * values[at] / highest + 0.5)
        y += 19
        text(x, y, at == 3 ? "own" : "other", systems[at])
        printf "<rect x='%d' y='%d' width='%d' height='14' fill='%s'/>\n", x + 76, y - 12, width, colours[at]
        text(x + 82 + width, y, at == 3 ? "own" : "other", cells[at + 2])
    }
}

function text(x, y, class, words) {
    printf "<text x='%d' y='%d' class='%s'>%s</text>\n", x, y, class, words
}

/^<!-- run: .* -->$/ { run = $3 }

# A row has the name by which tables.awk fills it.
/^\| / {
    split($0, cells, / *\| */)
    key = cells[2]
    if (!(sub(/.*<!-- /, "", key) && sub(/ -->$/, "", key))) key = run ": " key
    rows[key] = $0
}

END {
    split("ext4 GlusterFS Bramble", systems, " ")
    split("#b9bec6 #7d858f #6b3fb5", colours, " ")
    print "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 820 356' width='820' font-family='sans-serif'>"
    print "<style>text { font-size: 14px; fill: #1f2328 } .head { font-size: 17px; font-weight: bold }"
    print ".other { font-size: 13px; fill: #555c66 } .own { font-size: 13px; font-weight: bold }</style>"
    print "<rect width='820' height='356' rx='8' fill='#fff'/>"
    text(20, 30, "head", "Speed on a USB stick")
    text(20, 50, "other", "Operations a second. More is better.")
    bars(20, 86, "usb: mariadb-oltp-write-8-at-a-time", "MariaDB transactions, 8 clients")
    bars(20, 182, "aged-usb: writes/s, mean", "Synced writes of 16 KiB, 8 writers")
    bars(20, 278, "usb: replace-4k", "Replacing a small file")
    text(430, 30, "head", "Wear from a monitoring database")
    text(430, 50, "other", "KiB that a device writes for a transaction. Less is better.")
    bars(430, 86, "wear: mysql: the device writes, KiB a transaction", "MySQL 5.7, 1 transaction a second")
    bars(430, 182, "wear: mariadb: the device writes, KiB a transaction", "MariaDB, 50 a second")
    bars(430, 278, "wear: sqlite: the device writes, KiB a transaction", "SQLite, 2 a second")
    print "</svg>"
}
