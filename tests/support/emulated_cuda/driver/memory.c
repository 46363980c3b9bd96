/* Device memory, laid out as in ../memory.py, and its export to other processes.

As with CUDA, imported memory stays allocated after its exporter has died. An IPC handle opens only on its node. A
fabric handle opens only in its rack, and exists only for memory that was allocated for it. */
#include "mock.h"
#include <fcntl.h>
#include <sys/mman.h>

typedef struct { int file, device, users; size_t size; uint64_t id; bool is_fabric, is_imported; } Block;
typedef struct Mapping { Pointer start; Block *block; struct Mapping *next; } Mapping;

static Mapping *mappings;
static _Atomic uint64_t last_id;
static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
static void unlock(int *unused) { pthread_mutex_unlock(&lock); }
#define LOCKED __attribute__((cleanup(unlock))) int held = pthread_mutex_lock(&lock)

static Mapping **link_to(Pointer at) {
    Mapping **link = &mappings;
    while (*link && (at < (*link)->start || at >= (*link)->start + (*link)->block->size)) link = &(*link)->next;
    return link;
}

static Block *new_block(Block block) {
    block.users = 1;
    block.id = ++last_id;
    if (block.is_imported) {
        mock_state.imports++;
        mock_state.imported_bytes += block.size;
    }
    return memcpy(malloc(sizeof block), &block, sizeof block);
}

int cuMemRelease(Block *block) {
    LOCKED;
    if (--block->users) return SUCCESS;
    if (block->is_imported) mock_state.imported_bytes -= block->size;
    close(block->file);
    free(block);
    return SUCCESS;
}

int cuMemAddressReserve(Pointer *start, size_t size) {
    *start = (Pointer)mmap(NULL, 2 * size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    return SUCCESS;
}

int cuMemAddressFree(Pointer start, size_t size) { return munmap((void *)start, 2 * size); }

int cuMemMap(Pointer start, size_t size, size_t offset, Block *block) {
    void *bytes = (void *)(start + size);
    if (mmap(bytes, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, block->file, 0) != bytes) abort();
    LOCKED;
    Mapping *mapping = malloc(sizeof *mapping);
    *mapping = (Mapping){start, block, mappings};
    mappings = mapping;
    block->users++;
    return SUCCESS;
}

int cuMemUnmap(Pointer start) {
    LOCKED;
    Mapping **link = link_to(start), *mapping = *link;
    if (!mapping) return INVALID_VALUE;
    *link = mapping->next;
    cuMemRelease(mapping->block);
    free(mapping);
    return SUCCESS;
}

int cuMemGetAddressRange_v2(Pointer *start, size_t *size, Pointer at) {
    LOCKED;
    Mapping *mapping = *link_to(at);
    if (mapping && start) *start = mapping->start;
    if (mapping && size) *size = mapping->block->size;
    return mapping ? SUCCESS : NOT_FOUND;
}

/* Put device memory behind reserved addresses. */
int mock_allocate(Pointer start, size_t size, int device, bool is_fabric) {
    Block *block = new_block((Block){memfd_create("emulated-gpu", MFD_CLOEXEC), device, .size = size, .is_fabric = is_fabric});
    return ftruncate(block->file, size) ?: cuMemMap(start, size, 0, block) ?: cuMemRelease(block);
}

int cuMemAlloc_v2(Pointer *start, size_t size) {
    size += -size % getpagesize();
    return cuMemAddressReserve(start, size) ?: mock_allocate(*start, size, current_device(), false);
}

int cuMemFree_v2(Pointer start) {
    size_t size;
    return cuMemGetAddressRange_v2(NULL, &size, start) ?: cuMemUnmap(start) ?: cuMemAddressFree(start, size);
}

/* -- sharing */

static int export(Exported *exported, Block *block) {
    *exported = (Exported){.opaque = {0}};
    exported->pid = getpid();
    exported->file = block->file;
    exported->size = block->size;
    exported->node = mock_state.node;
    exported->rack = mock_state.rack;
    return SUCCESS;
}

static int import(Block **block, const Exported *exported, bool is_fabric) {
    char path[48];
    snprintf(path, sizeof path, "/proc/%d/fd/%d", exported->pid, exported->file);
    bool is_near = is_fabric ? exported->rack == mock_state.rack : exported->node == mock_state.node;
    int file = is_near ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return INVALID_HANDLE;
    *block = new_block((Block){file, current_device(), .size = exported->size, .is_fabric = is_fabric, .is_imported = true});
    return SUCCESS;
}

int cuIpcGetMemHandle(Exported *exported, Pointer at) {
    LOCKED;
    Mapping *mapping = *link_to(at);
    return mapping && !mapping->block->is_fabric ? export(exported, mapping->block) : INVALID_VALUE;
}

int cuIpcOpenMemHandle_v2(Pointer *start, Exported exported) {
    Block *block;
    return import(&block, &exported, false) ?: cuMemAddressReserve(start, block->size)
        ?: cuMemMap(*start, block->size, 0, block) ?: cuMemRelease(block);
}

int cuIpcCloseMemHandle(Pointer start) { return cuMemFree_v2(start); }

int cuMemRetainAllocationHandle(Block **block, Pointer at) {
    LOCKED;
    Mapping *mapping = *link_to(at);
    if (!mapping || !mapping->block->is_fabric) return INVALID_VALUE;
    *block = mapping->block;
    mapping->block->users++;
    return SUCCESS;
}

int cuMemExportToShareableHandle(Exported *exported, Block *block, int kind) {
    return kind == FABRIC_HANDLE ? export(exported, block) : NOT_SUPPORTED;
}

int cuMemImportFromShareableHandle(Block **block, Exported *exported) { return import(block, exported, true); }

/* -- attributes */

typedef struct { int type, handle_kinds, location_type, device; } Properties;

int cuMemGetAllocationPropertiesFromHandle(Properties *properties, Block *block) {
    enum { PINNED = 1, ON_DEVICE = 1 };
    *properties = (Properties){PINNED, FABRIC_HANDLE, ON_DEVICE, block->device};
    return SUCCESS;
}

int cuMemGetAllocationGranularity(size_t *size) {
    *size = getpagesize();
    return SUCCESS;
}

int cuPointerGetAttribute(void *value, int attribute, Pointer at) {
    enum { CONTEXT = 1, TYPE = 2, ID = 7, DEVICE = 9, HAS_IPC = 10, START = 11, SIZE = 12, HANDLE_KINDS = 14, POOL = 17 };
    LOCKED;
    Mapping *mapping = *link_to(at);
    uint64_t answers[32] = {[DEVICE] = -1};
    if (mapping) {
        Block *block = mapping->block;
        answers[TYPE] = DEVICE_MEMORY;
        answers[ID] = block->id;
        answers[DEVICE] = block->device;
        answers[START] = mapping->start;
        answers[SIZE] = block->size;
        if (block->is_fabric) answers[HANDLE_KINDS] = FABRIC_HANDLE;
        else {
            answers[CONTEXT] = block->device + 1;
            answers[HAS_IPC] = true;
        }
    }
    bool is_wide = 1 << attribute & (1 << CONTEXT | 1 << ID | 1 << START | 1 << SIZE | 1 << HANDLE_KINDS | 1 << POOL);
    memcpy(value, &answers[attribute], is_wide ? 8 : 4);
    return mapping ? SUCCESS : INVALID_VALUE;
}

int cuPointerGetAttributes(unsigned count, int *attributes, void **values, Pointer at) {
    while (count--) cuPointerGetAttribute(values[count], attributes[count], at);
    return SUCCESS;
}

/* -- copies */

bool is_imported(Pointer at) {
    LOCKED;
    return *link_to(at) && (*link_to(at))->block->is_imported;
}

static void *bytes_at(Pointer at, size_t size) {
    Mapping *mapping = *link_to(at);
    if (mapping && at + size > mapping->start + mapping->block->size) abort();
    return (void *)(at + (mapping ? mapping->block->size : 0));
}

/* A copy through a mapping that has been closed is a segmentation fault. */
void copy_now(Pointer to, Pointer from, size_t size) {
    LOCKED;
    memcpy(bytes_at(to, size), bytes_at(from, size), size);
}

RETURNS(SUCCESS, cuMemSetAccess)
RETURNS(SUCCESS, cuPointerSetAttribute)
RETURNS(SUCCESS, cuMemHostRegister_v2)
RETURNS(SUCCESS, cuMemHostUnregister)
RETURNS(NOT_SUPPORTED, cuMemAllocManaged)
RETURNS(NOT_SUPPORTED, cuMemCreate)
RETURNS(NOT_SUPPORTED, cuMemGetHandleForAddressRange)
RETURNS(NOT_SUPPORTED, cuMemPoolDestroy)
RETURNS(NOT_SUPPORTED, cuMemPoolExportPointer)
RETURNS(NOT_SUPPORTED, cuMemPoolExportToShareableHandle)
RETURNS(NOT_SUPPORTED, cuMemPoolImportFromShareableHandle)
RETURNS(NOT_SUPPORTED, cuMemPoolImportPointer)
RETURNS(NOT_SUPPORTED, cuMemPoolSetAccess)
RETURNS(NOT_SUPPORTED, cuMemRangeGetAttribute)
