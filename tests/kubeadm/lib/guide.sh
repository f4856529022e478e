# Runs the commands that a guide prints, so that the guide and the scenarios cannot drift apart. The guide is
# docs/guides/kubernetes.md, unless the variable GUIDE names another page in that directory.

# Prints the shell blocks below a heading, or only the one with the given number, with the addresses of the test.
guide_commands() { # HEADING [NUMBER]
  awk -v heading="$1" -v number="${2:-}" '
    /^```/ { is_shell = $0 == "```sh"; count += is_shell; next }
    !is_shell && sub(/^#+ /, "") { is_inside = $0 == heading; count = 0 }
    is_inside && is_shell && (number == "" || count == number) { print; found = 1 }
    END { if (!found) { print "the guide has no such commands under " heading > "/dev/stderr"; exit 1 } }
  ' "$LAB_REPOSITORY/docs/guides/${GUIDE:-kubernetes.md}" |
    sed "s/10\.0\.0\.1/${ADDRESS[cp1]}/g; s/10\.0\.0\.2/${ADDRESS[cp2]}/g; s/10\.0\.0\.3/${ADDRESS[cp3]}/g"
}

follow_guide() { # NODE HEADING [NUMBER]
  local commands
  commands=$(guide_commands "${@:2}") && shell_on "$1" "$commands"
}
