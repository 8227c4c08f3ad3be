// An LD_PRELOAD library that resolves the names `*.test` from the file $TEST_RESOLVER_FILE, which it reads for each
// lookup. A line has a name, an IP address and the duration of the lookup in milliseconds. The address `-` makes the
// lookup fail after that time, and a name without a line fails at once.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int is_test_name(const char *host) {
  const char *last_label = host ? strrchr(host, '.') : NULL;
  return last_label && strcmp(last_label, ".test") == 0;
}

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **result) {
  __typeof__(getaddrinfo) *system_getaddrinfo = dlsym(RTLD_NEXT, "getaddrinfo");
  if (!is_test_name(host)) return system_getaddrinfo(host, port, hints, result);

  const char *path = getenv("TEST_RESOLVER_FILE");
  FILE *file = path ? fopen(path, "re") : NULL;
  if (!file) return EAI_AGAIN;
  char name[256], address[64];
  int delay_ms = 0, is_found = 0;
  while (!is_found && fscanf(file, "%255s %63s %d", name, address, &delay_ms) == 3) is_found = strcmp(name, host) == 0;
  fclose(file);
  if (!is_found) return EAI_AGAIN;

  if (delay_ms > 0) poll(NULL, 0, delay_ms);
  return strcmp(address, "-") == 0 ? EAI_AGAIN : system_getaddrinfo(address, port, hints, result);
}
