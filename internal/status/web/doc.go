// Package web serves a forwarder's status document over HTTP: as health probes, Prometheus metrics,
// JSON and the status page.
//
// The endpoints are unauthenticated. They are therefore read-only, never expose a payload, and
// cannot make the forwarder query its servers more than once per second. The page loads nothing
// from other hosts.
package web
