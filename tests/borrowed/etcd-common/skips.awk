# Summarizes a run of etcd's tests/common, and fails if a test failed or the total is wrong.
#
#   awk -v side=SIDE -v configuration=NAME -v all=TOTAL [-v filtered=1] -f skips.awk skips.tsv LEAVES
#
# LEAVES is the output of ../leaves.awk. With side=etcd, no pattern was skipped, and each pattern of skips.tsv
# must match as many tests as its line states. Otherwise the tests in skips.tsv are counted as skipped.
# With filtered=1, only some tests were selected, so skips.tsv and the total do not apply.

BEGIN { FS = "\t" }

FILENAME == ARGV[1] {
  if ($0 !~ /^#/ && !filtered) { pattern[++lines] = $1; expected[lines] = $2; reasons[$3] += $2 }
  next
}

{
  for (line = 1; line <= lines && !matches(pattern[line], $3); line++) ;
  matched[line]++
  count[$1]++
  if ($1 == "fail") { print "FAILED " $3 " after " $2 " s"; problems++ }
}

END {
  for (reason in reasons) { skipped += reasons[reason]; list = list ", " reasons[reason] " " reason }
  if (side == "etcd") {
    for (line = 1; line <= lines; line++) if (matched[line] != expected[line]) {
      print pattern[line] " matches " matched[line] + 0 " tests, expected " expected[line]
      problems++
    }
    skipped = 0
    list = ""
  }
  skipped += count["skip"]
  printf "etcd-common, %s: %d passed, %d failed, %d skipped%s\n",
    configuration, count["pass"], count["fail"], skipped, list
  if (!filtered && count["pass"] + count["fail"] + skipped != all) {
    print count["pass"] + count["fail"] + skipped " tests in total, expected " all
    problems++
  }
  exit problems > 0 || count["pass"] == 0
}

# Matches like go test's -skip flag: each slash-separated element of the pattern must match the corresponding
# element of the test name.
function matches(pattern, name,    parts, element, depth, i) {
  depth = split(pattern, parts, "/")
  if (split(name, element, "/") < depth) return 0
  for (i = 1; i <= depth; i++) if (element[i] !~ parts[i]) return 0
  return 1
}
