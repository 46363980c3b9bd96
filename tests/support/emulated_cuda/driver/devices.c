/* Devices and contexts. */
#include "mock.h"

struct State mock_state = {.copies_left = -1};

static bool is_open[DEVICES];
static __thread struct { Context contexts[32]; int depth; } thread;
#define CURRENT thread.contexts[thread.depth]

int current_device(void) { return CURRENT ? CURRENT - 1 : 0; }
void need_context(void) { mock_state.calls_without_context += !CURRENT; }

int cuCtxGetCurrent(Context *context) {
    *context = CURRENT;
    return SUCCESS;
}

int cuCtxGetDevice(int *device) {
    *device = current_device();
    return CURRENT ? SUCCESS : INVALID_CONTEXT;
}

int cuCtxGetId(Context context, uint64_t *id) { return (*id = context ?: CURRENT) ? SUCCESS : INVALID_CONTEXT; }

int cuCtxGetFlags(unsigned *flags) {
    *flags = 0;
    return SUCCESS;
}

int cuCtxSetCurrent(Context context) {
    if (context) is_open[context - 1] = true;
    CURRENT = context;
    return SUCCESS;
}

int cuCtxPushCurrent_v2(Context context) {
    thread.depth++;
    return cuCtxSetCurrent(context);
}

int cuCtxPopCurrent_v2(Context *context) {
    if (context) *context = CURRENT;
    CURRENT = 0;
    thread.depth -= thread.depth > 0;
    return SUCCESS;
}

int cuDevicePrimaryCtxRetain(Context *context, int device) {
    is_open[device] = true;
    *context = device + 1;
    return SUCCESS;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) {
    *flags = 0;
    *active = is_open[device];
    return SUCCESS;
}

int cuDeviceGetCount(int *count) {
    *count = DEVICES;
    return SUCCESS;
}

int cuDeviceGet(int *device, int number) {
    *device = number;
    return number < DEVICES ? SUCCESS : INVALID_DEVICE;
}

int cuDeviceGetName(char *name, int size, int device) {
    snprintf(name, size, "emulated GPU %d", device);
    return SUCCESS;
}

int cuDeviceGetPCIBusId(char *id, int size, int device) {
    snprintf(id, size, "0000:%02x:00.0", FIRST_BUS + device);
    return SUCCESS;
}

int cuDeviceGetUuid(int64_t uuid[2], int device) {
    uuid[0] = mock_state.node;
    uuid[1] = device + 1;
    return SUCCESS;
}

int cuDeviceTotalMem_v2(size_t *size, int device) {
    *size = (size_t)1 << 36;
    return SUCCESS;
}

int cuDeviceGetAttribute(int *value, int attribute, int device) {
    enum { PCI_BUS = 33, CAPABILITY_MAJOR = 75, HAS_FABRIC_HANDLES = 128, HOPPER = 9 };
    switch (attribute) {
        case PCI_BUS:
            *value = FIRST_BUS + device;
            return SUCCESS;
        case CAPABILITY_MAJOR:
            *value = HOPPER;
            return SUCCESS;
        case HAS_FABRIC_HANDLES:
            *value = mock_state.rack != 0;
            return SUCCESS;
        default:
            *value = 0;
            return SUCCESS;
    }
}

RETURNS(SUCCESS, cuInit)
RETURNS(SUCCESS, cuCtxSetFlags)
RETURNS(SUCCESS, cuDevicePrimaryCtxRelease_v2)

int cuGetErrorString(int status, const char **text) {
    *text = "an error of the mock driver";
    return SUCCESS;
}

int cuGetErrorName(int status, const char **text) { return cuGetErrorString(status, text); }

int cuGetProcAddress_v2(const char *name, void **function, int version, uint64_t flags, int *is_missing) {
    *function = strcmp(name, "cuCtxSetFlags") == 0 ? cuCtxSetFlags : NULL;
    if (is_missing) *is_missing = *function == NULL;
    return SUCCESS;
}
