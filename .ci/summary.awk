# Summarizes `go test -v`: one line per passing package, the full output of failing packages, and
# totals. A skipped test fails the run, so that a missing server cannot pass for success.
{ held[n++] = $0 }
/^--- PASS/ { passed++ }
/^--- FAIL/ { failed++; failedHere = 1 }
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
  printf "tests: %d passed, %d failed, %d skipped\n", passed, failed, skipped
  exit failed + skipped > 0 || passed == 0
}
