// Package guides runs the procedures, runbooks and recipes of docs/guides, which it reads from the text
// of those pages. Run it with make test-guides.
package guides
