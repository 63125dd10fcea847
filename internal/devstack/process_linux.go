package devstack

import "syscall"

// killWithParent makes the kernel kill the child when the thread that started it exits, so that no
// server outlives a parent that was killed.
func killWithParent(attr *syscall.SysProcAttr) { attr.Pdeathsig = syscall.SIGKILL }
