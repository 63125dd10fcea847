//go:build !linux

package devstack

import "syscall"

// killWithParent does nothing outside Linux, so a child can outlive a parent that was killed.
func killWithParent(*syscall.SysProcAttr) {}
