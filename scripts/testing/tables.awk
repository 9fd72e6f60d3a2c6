# Fills the tables of a Markdown page with the results of scripts/performance, and prints the page.
#
#   awk -f tables.awk RUN.out... PAGE.md
#
# The page selects the figures. A comment <!-- run: RUN --> before a table names its run. The table's first heading,
# the first cell of a row and the heading of a column then name a figure in the run's output. A comment
# <!-- RUN: ROW --> in a first cell replaces the run and the row, and <!-- RUN: COLUMN --> in a heading replaces the run and
# the column. A figure that is missing is an error.

function trimmed(text) {
    gsub(/^ +| +$/, "", text)
    return text
}

# Returns the number of cells.
function split_row(line, into,    count, at) {
    gsub(/^\||\| *$/, "", line)
    count = split(line, into, "|")
    for (at = 1; at <= count; at++) into[at] = trimmed(into[at])
    return count
}

# Fills into["run"] and into["name"] from the cell's comment, or else with `run` and the cell's text.
function read_source(cell, run, into) {
    if (sub(/.*<!-- /, "", cell) && sub(/ -->$/, "", cell)) {
        run = substr(cell, 1, index(cell, ": ") - 1)
        cell = substr(cell, index(cell, ": ") + 2)
    }
    into["run"] = run
    into["name"] = cell
}

function figure(run, table, row, column) {
    column = tolower(column)
    if ((run, table, row, column) in figures) return figures[run, table, row, column]
    # A page can show one row of several tables.
    if ((run, row, table, column) in figures) return figures[run, row, table, column]
    if (!((run, table) in tables) && (run, row, column) in first_figures) return first_figures[run, row, column]
    print FILENAME ":" FNR ": the run " run " has no '" column "' of '" row "'" >"/dev/stderr"
    has_failed = 1
}

FNR == 1 {
    is_page = FILENAME ~ /\.md$/
    run = is_page ? "" : FILENAME
    gsub(/.*\/|\.out$/, "", run)
    line_of_table = 0
}

!is_page && sub(/.*figure: /, "") {
    split_row($0, cells)
    key = run SUBSEP cells[1] SUBSEP "result"
    earlier = key in first_figures ? first_figures[key] ", " : ""
    first_figures[key] = earlier cells[2]
    # A test can print a figure between two rows of a table.
    next
}

{ line_of_table = /^\|/ ? line_of_table + 1 : 0 }
line_of_table == 1 { columns = split_row($0, headings) }

!is_page && line_of_table > 2 {
    split_row($0, cells)
    tables[run, headings[1]] = 1
    for (at = 2; at <= columns; at++) {
        column = tolower(headings[at])
        # The lab prints a dash for a row that has failed.
        if (cells[at] == "-") continue
        figures[run, headings[1], cells[1], column] = cells[at]
        if (!((run, cells[1], column) in first_figures)) first_figures[run, cells[1], column] = cells[at]
    }
}

!is_page { next }

/^<!-- run: .* -->$/ { run = $3 }
/^[^|<]/ { run = "" }

run != "" && line_of_table > 2 {
    split_row($0, cells)
    read_source(cells[1], run, of_row)
    $0 = "| " cells[1] " |"
    for (at = 2; at <= columns; at++) {
        bold = cells[at] ~ /^\*\*/ ? "**" : ""
        read_source(headings[at], of_row["run"], of_column)
        # On the page, a dash marks a figure that does not apply.
        if (cells[at] != "-") cells[at] = bold figure(of_column["run"], headings[1], of_row["name"], of_column["name"]) bold
        $0 = $0 " " cells[at] " |"
    }
}

{ print }

END { exit has_failed }
