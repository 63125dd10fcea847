package fault

import "strings"

// Component is the part of an installation that an error or finding concerns.
type Component string

// The components. ComponentServer is the PostgreSQL server.
const (
	ComponentNone        Component = ""
	ComponentServer      Component = "server"
	ComponentSchema      Component = "schema"
	ComponentTable       Component = "table"
	ComponentPublication Component = "publication"
	ComponentSlot        Component = "slot"
	ComponentReceipt     Component = "receipt"
	ComponentDeadLetter  Component = "dead-letter"
	ComponentNATS        Component = "nats"
	ComponentStream      Component = "stream"
)

var components = []Component{
	ComponentServer, ComponentSchema, ComponentTable, ComponentPublication, ComponentSlot,
	ComponentReceipt, ComponentDeadLetter, ComponentNATS, ComponentStream,
}

// Component returns the component after which the code is named, or ComponentNone.
func (c Code) Component() Component {
	for _, component := range components {
		if strings.HasPrefix(string(c), string(component)+"-") {
			return component
		}
	}

	return ComponentNone
}
