// Package envtext handles what env files, secrets and manifests leave in a connection setting,
// because no shell has read them.
package envtext
