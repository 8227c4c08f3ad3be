// An LD_PRELOAD library that delays each sync by the number of milliseconds in the file $SLOW_SYNC_FILE. Unlike strace,
// it needs no privileges, doesn't slow down other calls, and also applies after a restart.
#define _GNU_SOURCE
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int descriptor) {
  const char *path = getenv("SLOW_SYNC_FILE");
  FILE *file = path ? fopen(path, "re") : NULL;
  int delay_ms = 0;
  if (file) {
    if (fscanf(file, "%d", &delay_ms) != 1) delay_ms = 0;
    fclose(file);
  }
  if (delay_ms > 0) poll(NULL, 0, delay_ms);
  return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_slowly(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return sync_slowly(SYS_fdatasync, descriptor); }
