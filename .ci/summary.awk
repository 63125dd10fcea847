# Summarizes `go test -v`: one line per passing package, the output of failing packages, the slowest
# tests, the last message of each failed test, and totals. A skipped test fails the run, so that a missing
# server cannot pass for success. The exception is a slow test under -short; see testenv.Slow.
{ held[n++] = $0 }

# The time of a test does not include its parallel subtests, so subtests are listed too.
/^ *--- (PASS|FAIL): / && substr($4, 2) + 0 >= 20 { seconds[$3] = substr($4, 2) + 0 }
END {
  slowest = "sort -k 2,2rn | head -n 10"
  for (name in seconds) printf "slow: %4d s  %s\n", seconds[name], name | slowest
  close(slowest)
}

# The output of parallel tests is interleaved. After a failure, cleanups log the ends of the logs,
# and the history of a seed. Those messages must not replace the message that names the failure.
/^=== (RUN|CONT|NAME) / { current = $3 }
/^        / && linesLeft-- > 0 { lastMessage[current] = lastMessage[current] "\n" $0 }
!/^        / { linesLeft = 0 }
/^    [a-z0-9_]+\.go:[0-9]+: / {
  if (/: repeat it with: /) {
    lastMessage[current] = lastMessage[current] "\n" $0
    linesLeft = 12
  } else if (!/: (end of the|the history of) /) {
    lastMessage[current] = $0
    linesLeft = 12
  }
}
/^ *--- FAIL: / && $3 in lastMessage { recap = recap "failed: " $3 "\n" lastMessage[$3] "\n" }

# A randomized test has a subtest named seed=N for each seed.
/^ *--- PASS: [^ ]*\/seed=[0-9]+ / { passedSeeds++ }
/^ *--- FAIL: [^ ]*\/seed=[0-9]+ / { failedSeeds++; failingSeeds = failingSeeds " " substr($3, index($3, "/seed=") + 6) }

# A seed of the random operations lists the exemptions that it has needed in the standard setup.
/^ +exemption: [a-z-]+ [0-9]+$/ { exemptions[$2] += $3 }

/^--- PASS/ { passed++ }
/^--- FAIL/ { failed++; failedHere = 1 }
/^--- SKIP/ && lastMessage[$3] ~ /: slow test$/ { slow++; next }
/^[ ]*--- SKIP/ { skipped++; print "skipped, which fails the run: " $3 }
/^(ok  |\?   )\t/ || /^\t[^ \t]+\t\tcoverage: 0.0% of statements$/ { print; fflush(); n = 0; failedHere = 0 }
/^FAIL\t/ {
  for (i = 0; i < n; i++) print held[i]
  fflush()
  if (!failedHere) failed++ # The package failed to build, timed out or exited early.
  n = 0
  failedHere = 0
}
END {
  for (i = 0; i < n; i++) if (held[i] != "FAIL") print held[i]
  printf "%s", recap
  for (name in exemptions) print "exemption " name ", used in the standard setup: " exemptions[name] | "sort"
  fflush()
  close("sort")
  printf "tests: %d passed, %d failed", passed, failed
  if (skipped) printf ", %d skipped", skipped
  if (slow) printf "; %d slow tests were left out", slow
  printf "\n"
  if (passedSeeds + failedSeeds) printf "seeds: %d passed, %d failed\n", passedSeeds, failedSeeds
  if (failedSeeds) print "failing seeds:" failingSeeds
  exit failed + skipped > 0 || passed == 0
}
