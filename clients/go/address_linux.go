package roster

import "syscall"

// preferStableSource makes the kernel choose a stable IPv6 address over a temporary one.
func preferStableSource(_, _ string, socket syscall.RawConn) error {
	const addrPreferences, preferPublic = 72, 2
	return socket.Control(func(fd uintptr) {
		// This fails for IPv4, which has no temporary addresses.
		_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_IPV6, addrPreferences, preferPublic)
	})
}
