# Extracts the results of leaf tests (tests without subtests) from the output of a Go test program that was
# run with -test.v=test2json.
#
# Each output line is "RESULT<tab>SECONDS<tab>NAME", where RESULT is pass, fail or skip. A test that started
# but never finished, because the test program crashed or timed out, counts as failed. So does a test that
# failed although none of its subtests did, and the program itself if it printed no verdict.

/^\026?=== RUN / { seen[$3] = 1 }

match($0, /\026 *--- (PASS|FAIL|SKIP): /) {
  split(substr($0, RSTART + RLENGTH), word, " ")
  result[word[1]] = tolower(substr($0, RSTART + RLENGTH - 6, 4))
  seconds[word[1]] = substr(word[2], 2, length(word[2]) - 3)
}

/^\026?(PASS|FAIL)$/ { has_verdict = 1 }

END {
  if (!has_verdict) printf "fail\t\t%s\n", "(the test program ended early)"
  for (name in seen) {
    if (!(name in result)) result[name] = "fail"
    parent = name
    while (match(parent, /\/[^\/]*$/)) {
      parent = substr(parent, 1, RSTART - 1)
      has_subtests[parent] = 1
      if (result[name] == "fail") has_failed_subtest[parent] = 1
    }
  }
  for (name in seen) {
    if (name in has_subtests && (result[name] != "fail" || name in has_failed_subtest)) continue
    printf "%s\t%s\t%s\n", result[name], seconds[name], name
  }
}
