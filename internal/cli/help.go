package cli

import (
	"context"
	"strings"

	urfave "github.com/urfave/cli/v2"
)

const helpTemplate = `{{.HelpName}} - {{.Usage}}
{{if .Description}}
{{.Description}}
{{end}}{{if .VisibleCommands}}
Commands:{{range .VisibleCommands}}
  {{.Name}}{{"\t"}}{{.Usage}}{{end}}
{{end}}{{if .VisibleFlags}}
Flags:{{range .VisibleFlags}}
  {{.}}{{end}}
{{end}}`

// commonHelp ends the help of the program.
func (o *options) commonHelp() string {
	var b strings.Builder
	b.WriteString("\nCommon flags, before or after the name of a command:\n")
	for _, f := range o.commonFlags("") {
		b.WriteString("  " + f.String() + "\n")
	}
	b.WriteString(`
Every flag has an environment variable (--max-in-flight: OUTBOX_CDC_MAX_IN_FLIGHT) and a key of the same name in
the file of --config. A flag beats the environment, which beats the file.
The exceptions are --yes, --all, --accept and --dry-run, which are only allowed on the command line.
Durations accept days: 7d, 1d12h.

Exit codes:
  0    done, or stopped by a signal after draining
  1    failed, may pass by itself
  2    flags or configuration
  3    needs a person
  130  a second signal ended the draining
`)
	return b.String()
}

const bashCompletion = `_outbox_cdc() {
  local cur=${COMP_WORDS[COMP_CWORD]} words=("${COMP_WORDS[@]:0:COMP_CWORD}")
  [[ $cur == -* ]] && words+=("$cur")
  COMPREPLY=($(compgen -W "$("${words[@]}" --generate-bash-completion 2>/dev/null)" -- "$cur"))
}
complete -o default -F _outbox_cdc outbox-cdc
`

const zshCompletion = `#compdef outbox-cdc
_outbox_cdc() {
  local -a offered asked=(${words[1,CURRENT-1]})
  [[ ${words[CURRENT]} == -* ]] && asked+=(${words[CURRENT]})
  offered=("${(@f)$(${asked[@]} --generate-bash-completion 2>/dev/null)}")
  _describe outbox-cdc offered || _files
}
compdef _outbox_cdc outbox-cdc
`

const fishCompletion = `function __outbox_cdc
  set -l words (commandline -opc) (commandline -ct | string match -- '-*')
  $words --generate-bash-completion 2>/dev/null
end
complete -c outbox-cdc -a '(__outbox_cdc)'
`

func (o *options) completionCommand() *urfave.Command {
	script := func(shell, use, text string) *urfave.Command {
		return o.command(shell, use, "", func(context.Context) error { return printf(o.stdout, "%s", text) })
	}
	return group("completion", "print the completion for a shell", "",
		script("bash", "source <(outbox-cdc completion bash)", bashCompletion),
		script("zsh", "source <(outbox-cdc completion zsh)", zshCompletion),
		script("fish", "outbox-cdc completion fish | source", fishCompletion))
}
