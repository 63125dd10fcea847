// Package proxy injects network failures between a client and its servers, for the drill and for
// tests.
//
// [ListenTCP] forwards to a single server. [ListenUnix] and [Dialer] tunnel to any server, so the
// client keeps its own host names, TLS verification and server discovery.
package proxy
