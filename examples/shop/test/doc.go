// Package test tests package outbox against a real PostgreSQL server. The tests need the migrations and the test
// servers of the root module, on which module outbox must not depend.
package test
