/* What UCX asks NVML: where the GPUs are, how many NVLinks they have, and to which fabric they belong. */
#include "mock.h"

typedef struct { char short_id[16]; unsigned domain, bus, device, ids[2]; char id[32]; } Pci;
typedef struct { unsigned id, scope; int64_t time, latency; int type, status; uint64_t value; } Field;
typedef struct { unsigned version, cluster[4], status, clique; unsigned char state; } Fabric;

int nvmlDeviceGetCount_v2(unsigned *count) {
    *count = DEVICES;
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned number, intptr_t *handle) {
    *handle = number + 1;
    return SUCCESS;
}

/* All GPUs of the mock are alike, so any handle serves. */
int nvmlDeviceGetHandleByUUID(const char *uuid, intptr_t *handle) { return nvmlDeviceGetHandleByIndex_v2(0, handle); }

int nvmlDeviceGetP2PStatus(intptr_t first, intptr_t second, int capability, int *status) {
    enum { SUPPORTED = 0 };
    *status = SUPPORTED;
    return SUCCESS;
}

int nvmlDeviceGetPciInfo_v3(intptr_t handle, Pci *pci) {
    *pci = (Pci){.bus = FIRST_BUS + handle - 1};
    return SUCCESS;
}

const char *nvmlErrorString(int status) { return "an error of the mock driver"; }

int nvmlDeviceGetFieldValues(intptr_t handle, int count, Field *field) {
    enum { UNSIGNED = 1, LINKS = 12 };
    *field = (Field){field->id, .type = UNSIGNED, .value = LINKS};
    return SUCCESS;
}

int nvmlDeviceGetGpuFabricInfoV(intptr_t handle, Fabric *fabric) {
    enum { REGISTERED = 3 };
    *fabric = (Fabric){fabric->version, {mock_state.rack}, .state = mock_state.rack ? REGISTERED : 0};
    return SUCCESS;
}

RETURNS(SUCCESS, nvmlInit_v2)
RETURNS(SUCCESS, nvmlShutdown)
RETURNS(SUCCESS, nvmlDeviceGetNvLinkRemotePciInfo_v2)
