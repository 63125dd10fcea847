package cli

import (
	"cmp"
	"maps"
	"slices"
	"testing"
)

// keysOf returns the usage of each flag that a command, such as "slot create", takes from the environment or the
// configuration file. It leaves out the flags that all commands have.
func keysOf(prefix string, group []command) map[string]map[string]string {
	keys := map[string]map[string]string{}

	for _, cmd := range group {
		maps.Copy(keys, keysOf(cmd.name+" ", cmd.subcommands))

		usages := map[string]string{}
		keys[prefix+cmd.name] = usages

		for _, flag := range cmd.flags {
			if name := flagName(flag); !slices.Contains(commandLineOnly, name) && !isHomonym(cmd.name, name) {
				usages[name] = findFlag(cmd.flags, name).GetUsage()
			}
		}
	}

	return keys
}

func TestCommandsWithOneJobShareItsKeys(t *testing.T) {
	alsoDoneBy := map[string][]string{
		"prune":              {"start"},
		"setup":              {"start"},
		"recover":            {"start"},
		"start":              {"dev"},
		"slot create":        {"setup", "recover"},
		"publication create": {"setup"},
		"migrate up":         {"migrate sql", "migrate status"},
	}

	keys := keysOf("", commandsOf(commands()))

	// start --setup runs as the forwarder, which then owns what it creates.
	delete(keys["setup"], "grant")

	for job, others := range alsoDoneBy {
		for _, other := range others {
			for key := range keys[job] {
				if _, found := keys[other][key]; !found {
					t.Errorf("%s does the job of %s, but ignores the key %s", other, job, key)
				}
			}
		}
	}
}

func TestEachKeyHasOneMeaning(t *testing.T) {
	// Commands describe these in their own words, but mean the same.
	reworded := []string{"retention", "timeout", "accept-new-cluster"}

	meanings := map[string]string{}

	for _, usages := range keysOf("", commandsOf(commands())) {
		for key, usage := range usages {
			if earlier := cmp.Or(meanings[key], usage); earlier != usage && !slices.Contains(reworded, key) {
				t.Errorf("the key %s means both %q and %q", key, earlier, usage)
			}

			meanings[key] = usage
		}
	}
}
