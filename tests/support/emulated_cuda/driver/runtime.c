/* The part of CUDA's runtime API that NIXL and Mooncake call, on top of the mock driver. */
#include "mock.h"

int cuCtxSetCurrent(Context), cuPointerGetAttribute(void *, int, Pointer);
int cuMemcpyAsync(Pointer, Pointer, size_t, Stream *);

/* The runtime gives a thread a context at its first call. */
#define FORWARD(name, target, parameters, ...) \
    int target parameters;                     \
    int name parameters { return cudaSetDevice(current_device()) ?: target(__VA_ARGS__); }

int cudaSetDevice(int device) { return cuCtxSetCurrent(device + 1); }

int cudaGetDevice(int *device) {
    *device = current_device();
    return SUCCESS;
}

int cudaDeviceCanAccessPeer(int *can) {
    *can = true;
    return SUCCESS;
}

const char *cudaGetErrorString(int status) { return "an error of the mock driver"; }

FORWARD(cudaDeviceSynchronize, cuCtxSynchronize, (void))
FORWARD(cudaGetDeviceCount, cuDeviceGetCount, (int *count), count)
FORWARD(cudaDeviceGetAttribute, cuDeviceGetAttribute, (int *value, int attribute, int device), value, attribute, device)
FORWARD(cudaDeviceGetPCIBusId, cuDeviceGetPCIBusId, (char *id, int size, int device), id, size, device)
FORWARD(cudaMalloc, cuMemAlloc_v2, (Pointer *start, size_t size), start, size)
FORWARD(cudaFree, cuMemFree_v2, (Pointer start), start)
FORWARD(cudaIpcGetMemHandle, cuIpcGetMemHandle, (Exported *exported, Pointer at), exported, at)
FORWARD(cudaIpcOpenMemHandle, cuIpcOpenMemHandle_v2, (Pointer *start, Exported exported), start, exported)
FORWARD(cudaIpcCloseMemHandle, cuIpcCloseMemHandle, (Pointer start), start)
FORWARD(cudaMemcpy, cuMemcpyHtoD_v2, (Pointer to, Pointer from, size_t size), to, from, size)
FORWARD(cudaStreamCreateWithFlags, cuStreamCreate, (Stream **stream), stream)
FORWARD(cudaStreamQuery, cuStreamQuery, (Stream *stream), stream)
FORWARD(cudaStreamSynchronize, cuStreamSynchronize, (Stream *stream), stream)
FORWARD(cudaEventCreateWithFlags, cuEventCreate, (Event **event), event)
FORWARD(cudaEventDestroy, cuEventDestroy_v2, (Event *event), event)
FORWARD(cudaEventQuery, cuEventQuery, (Event *event), event)
FORWARD(cudaEventRecord, cuEventRecord, (Event *event, Stream *stream), event, stream)
FORWARD(cudaEventSynchronize, cuEventSynchronize, (Event *event), event)

int cudaMemcpyAsync(Pointer to, Pointer from, size_t size, int direction, Stream *stream) {
    return cudaSetDevice(current_device()) ?: cuMemcpyAsync(to, from, size, stream);
}

int cudaMemcpyBatchAsync(Pointer *to, Pointer *from, size_t *sizes, size_t count, void *attributes, size_t *firsts,
                         size_t attribute_count, Stream *stream) {
    int status = SUCCESS;
    for (size_t at = 0; at < count && !status; at++) status = cudaMemcpyAsync(to[at], from[at], sizes[at], 0, stream);
    return status;
}

typedef struct { int type, device; Pointer on_device, on_host; } Attributes;

int cudaPointerGetAttributes(Attributes *attributes, Pointer at) {
    enum { DEVICE = 9 };
    int device;
    bool is_host = cuPointerGetAttribute(&device, DEVICE, at);
    *attributes = is_host ? (Attributes){0, device, 0, at} : (Attributes){DEVICE_MEMORY, device, at, 0};
    return SUCCESS;
}

RETURNS(SUCCESS, cudaDeviceEnablePeerAccess)
RETURNS(SUCCESS, cudaGetLastError)
RETURNS(SUCCESS, cudaStreamDestroy)
RETURNS(NOT_SUPPORTED, cudaFreeHost)
RETURNS(NOT_SUPPORTED, cudaGetDeviceProperties)
RETURNS(NOT_SUPPORTED, cudaHostAlloc)
RETURNS(NOT_SUPPORTED, cudaHostGetDevicePointer)
RETURNS(NOT_SUPPORTED, cudaHostRegister)
RETURNS(NOT_SUPPORTED, cudaHostUnregister)
RETURNS(NOT_SUPPORTED, cudaLaunchHostFunc)
RETURNS(NOT_SUPPORTED, cudaMemset)
RETURNS(NOT_SUPPORTED, cudaMemsetAsync)
RETURNS(NOT_SUPPORTED, cudaRuntimeGetVersion)
RETURNS(NOT_SUPPORTED, cudaStreamIsCapturing)
RETURNS(NOT_SUPPORTED, cudaStreamWaitEvent)
