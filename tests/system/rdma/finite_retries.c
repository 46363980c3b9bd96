/* Preloaded in the guest, so that Soft-RoCE gives up on a lost peer as a NIC does.

   UCX and Mooncake ask for 7 retries, which Soft-RoCE takes for "without end". The wait between two is raised to about
   a second, because the guest is slow. Loading this also puts the system's libibverbs before the one in NIXL's wheel,
   which has no Soft-RoCE provider. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <infiniband/verbs.h>

enum { RETRIES_MAX = 6, TIMEOUT_MIN = 18 /* 4.096 us << 18 */ };

int ibv_modify_qp(struct ibv_qp *pair, struct ibv_qp_attr *asked, int fields) {
    struct ibv_qp_attr changed = *asked;
    if (changed.retry_cnt > RETRIES_MAX) changed.retry_cnt = RETRIES_MAX;
    if (changed.timeout != 0 && changed.timeout < TIMEOUT_MIN) changed.timeout = TIMEOUT_MIN;
    __typeof__(ibv_modify_qp) *next = dlvsym(RTLD_NEXT, "ibv_modify_qp", "IBVERBS_1.1");
    return next(pair, &changed, fields);
}
