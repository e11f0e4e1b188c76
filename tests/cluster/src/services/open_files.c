// A member of an OpenSearch cluster refuses to start unless it may open 65,535 files. It needs a few hundred in the
// test, and containers often have a lower hard limit, so this library reports the expected one.

#define _GNU_SOURCE
#include <sys/resource.h>

int getrlimit(__rlimit_resource_t resource, struct rlimit *limit) {
    int result = prlimit(0, resource, nullptr, limit);
    if (resource == RLIMIT_NOFILE && limit->rlim_max < 65535) limit->rlim_cur = limit->rlim_max = 65535;
    return result;
}
