// Defines arc4random for the packaged binary (scripts/package).
//
// RocksDB uses std::random_device. If libstdc++ was built for glibc 2.36 or newer, that class refers to arc4random,
// which older versions of glibc don't have. This definition takes precedence, so the binary still starts on them.

#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

__attribute__((visibility("hidden"))) uint32_t arc4random(void) {
    uint32_t value;
    if (getentropy(&value, sizeof value) != 0) {
        abort();
    }
    return value;
}
