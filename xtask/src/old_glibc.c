// The two functions that the static C++ library and unwinder of Debian 12 would take from a glibc newer than
// 2.34. With these, the program also runs on Ubuntu 22.04 and Red Hat 9.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <link.h>
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

#define HIDDEN __attribute__((visibility("hidden")))

// For std::random_device.
HIDDEN uint32_t arc4random(void) {
    uint32_t number;
    if (getentropy(&number, sizeof number) != 0) {
        abort();
    }
    return number;
}

#if __GLIBC_PREREQ(2, 35)

struct search {
    uintptr_t address;
    void *unwind_table;
};

static int contains_address(struct dl_phdr_info *object, size_t size, void *data) {
    struct search *search = data;
    int found = 0;
    search->unwind_table = NULL;
    for (int at = 0; at < object->dlpi_phnum; at++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[at];
        uintptr_t start = object->dlpi_addr + segment->p_vaddr;
        if (segment->p_type == PT_LOAD && search->address - start < segment->p_memsz) {
            found = 1;
        } else if (segment->p_type == PT_GNU_EH_FRAME) {
            search->unwind_table = (void *)start;
        }
    }
    return found;
}

// For the unwinder, which reads only `dlfo_eh_frame` on x86-64 and ARM64.
HIDDEN int _dl_find_object(void *address, struct dl_find_object *result) {
    struct search search = {.address = (uintptr_t)address};
    if (!dl_iterate_phdr(contains_address, &search)) {
        return -1;
    }
    *result = (struct dl_find_object){.dlfo_eh_frame = search.unwind_table};
    return 0;
}

#endif
