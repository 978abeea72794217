# Prints the table of `make soak`. Reads the lines of docs/soak.csv, and then a line "PART STEP" for each step.

# Adds an item to a list with commas, unless the list has it.
function add(list, item) {
    if (list == "") return item
    return index(", " list ", ", ", " item ", ") ? list : list ", " item
}

function note(label, list) {
    return list == "" ? "" : "; " label ": " list
}

# The record: the last line of a step counts.
NR == FNR {
    key = $1 " " $2
    commit[key] = $3; date[key] = $4; result[key] = $5; seconds[key] = $6
    next
}

{
    part = $1
    if (!steps[part]++) parts[++part_count] = part
    if (!($0 in commit)) next

    commits[part] = add(commits[part], commit[$0])
    if (date[$0] > last_date[part]) last_date[part] = date[$0]
    minutes[part] += seconds[$0] / 60
    if (result[$0] == "failed") failed[part] = add(failed[part], $2)
    if (result[$0] == "skipped") skipped[part] = add(skipped[part], $2)
    if (result[$0] == "passed") passed[part]++
}

END {
    print "| part | steps | commit | date | minutes |"
    print "| --- | --- | --- | --- | --- |"
    for (number = 1; number <= part_count; number++) {
        part = parts[number]
        if (commits[part] == "") {
            printf "| `%s` | not run | | | |\n", part
            continue
        }
        notes = note("**failed**", failed[part]) note("skipped", skipped[part])
        printf "| `%s` | %d of %d passed%s | %s | %s | %.0f |\n", part, passed[part], steps[part], notes, commits[part],
            last_date[part], minutes[part]
    }
}
