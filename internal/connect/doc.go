// Package connect opens the connections of one operation on an outbox, such as a setup or a
// recovery. The commands and package relay share it.
package connect
