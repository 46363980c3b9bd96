/* What the files of the mock CUDA driver share. The numbers are those of CUDA's headers, which CI does not have. */
#define _GNU_SOURCE
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_VALUE = 1, INVALID_DEVICE = 101, INVALID_CONTEXT = 201, INVALID_HANDLE = 400,
       NOT_FOUND = 500, NOT_READY = 600, NOT_SUPPORTED = 801, UNKNOWN = 999 };
enum { DEVICES = 3, FIRST_BUS = 0xB0, DEVICE_MEMORY = 2, FABRIC_HANDLE = 8 };

typedef uintptr_t Pointer;
typedef intptr_t Context; /* its device's number plus one */
typedef struct Stream Stream;
typedef struct Event Event;
typedef union {
    char opaque[64];
    struct { int pid, file; long node, rack; size_t size; };
} Exported;

/* Settings and counters. ``State`` in __init__.py describes them. */
extern struct State {
    _Atomic long node, rack, allocates_fabric, copies_left, failing_copy;
    _Atomic long imports, imported_bytes, peer_bytes, queued, calls_without_context, device_waits;
} mock_state;

int current_device(void);
void need_context(void);
bool is_imported(Pointer at);
void copy_now(Pointer to, Pointer from, size_t size);

#define RETURNS(status, name) int name() { return status; }
