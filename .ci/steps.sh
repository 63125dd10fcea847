# shellcheck shell=bash
# Functions for .ci/run and .ci/release. "step" runs a command, and continues even if the command
# fails. "summarize_steps" lists the time of each step, and fails if any step has failed.

step_summary=()
steps_status=0

step() {
  local started=$SECONDS result=ok line

  printf '\n== %s\n' "$*"
  if ! "$@" </dev/null; then
    result=FAILED
    steps_status=1
  fi

  line=$(printf '%5d s  %-6s  %s' $((SECONDS - started)) "$result" "$*")
  step_summary+=("$line")
  echo "$line"
}

summarize_steps() {
  printf '\n== summary\n'
  printf '%s\n' "${step_summary[@]}"
  printf '%5d s  in total\n' "$SECONDS"

  return "$steps_status"
}
