// Command soakconsumer is the consuming service of the test in package soak.
//
// It runs two inbox consumers, named ordered and unordered, which record every event in the table
// handled. It serves the metrics of its process, so that the test can look for leaks.
package main
