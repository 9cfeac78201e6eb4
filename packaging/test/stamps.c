// The guest of scripts/test-guests: a UEFI program that prints the stamp on each disk, in a UEFI variable and in the TPM, and
// replaces them all with the time. It needs no headers, so it calls the firmware by the positions in its tables.
typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;
typedef unsigned long u64;
typedef struct { u32 a; u16 b, c; u8 d[8]; } Guid;
typedef u64 (__attribute__((ms_abi)) *Function)(u64, u64, u64, u64, u64);
#define CALL(table, index, a, b, c, d, e) ((Function)(table)[index])((u64)(a), (u64)(b), (u64)(c), (u64)(d), (u64)(e))

enum { RUNTIME_SERVICES = 11, BOOT_SERVICES = 12 };
enum { GET_TIME = 3, GET_VARIABLE = 9, SET_VARIABLE = 11 };
enum { ALLOCATE_PAGES = 5, HANDLE_PROTOCOL = 19, SET_WATCHDOG = 32, CONNECT_CONTROLLER = 33, LOCATE_HANDLES = 39, LOCATE_PROTOCOL = 40 };
enum { MEDIA = 1, READ_BLOCKS = 3, WRITE_BLOCKS = 4, FLUSH_BLOCKS = 5, SUBMIT_COMMAND = 3 };
// The sector lies behind the boot file system.
enum { STAMP_BYTES = 8, SECTOR = 16384 };

static void print(const char *text) {
    for (; *text; text++) __asm__ volatile("outb %0, %1" : : "a"(*text), "Nd"((u16)0x3f8));
}

static void copy(volatile u8 *to, const char *stamp) {
    for (int i = 0; i < STAMP_BYTES; i++) to[i] = stamp[i];
}

static void check(u64 status) {
    if (status) print("(failed)");
}

static void stamp_disks(u64 *boot, const char *stamp) {
    Guid block_io = {0x964e5b21, 0x6459, 0x11d2, {0x8e, 0x39, 0, 0xa0, 0xc9, 0x69, 0x72, 0x3b}};
    u64 count, *handles, *disk;
    u8 *page;
    CALL(boot, ALLOCATE_PAGES, 0, 2, 1, &page, 0);
    // The firmware has connected only the boot disk.
    CALL(boot, LOCATE_HANDLES, 0, 0, 0, &count, &handles);
    for (u64 i = 0; i < count; i++) CALL(boot, CONNECT_CONTROLLER, handles[i], 0, 0, 1, 0);
    CALL(boot, LOCATE_HANDLES, 2, &block_io, 0, &count, &handles);
    for (u64 i = 0; i < count; i++) {
        CALL(boot, HANDLE_PROTOCOL, handles[i], &block_io, &disk, 0, 0);
        struct { u32 id; u8 is_removable, is_present, is_partition; } *media = (void *)disk[MEDIA];
        if (media->is_partition) continue;
        print("disk=");
        check(CALL(disk, READ_BLOCKS, disk, media->id, SECTOR, 4096, page));
        print(page[0] ? (char *)page : "none");
        copy(page, stamp);
        check(CALL(disk, WRITE_BLOCKS, disk, media->id, SECTOR, 4096, page));
        check(CALL(disk, FLUSH_BLOCKS, disk, 0, 0, 0, 0));
        print(" ");
    }
}

static void stamp_variable(u64 *runtime, const char *stamp) {
    Guid vendor = {1, 2, 3, {4}};
    u16 name[] = {'X', 0};
    char old[STAMP_BYTES];
    u64 size = sizeof old;
    print("variable=");
    print(CALL(runtime, GET_VARIABLE, name, &vendor, 0, &size, old) ? "none" : old);
    check(CALL(runtime, SET_VARIABLE, name, &vendor, 7, STAMP_BYTES, stamp));
}

// The owner's handle, the index of the stamp, and a session with an empty password.
#define OWNER 0x40, 0, 0, 1
#define INDEX 1, 0x50, 0, 1
#define SESSION 0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0

static void stamp_tpm(u64 *boot, const char *stamp) {
    Guid tcg2 = {0x607f766c, 0x7455, 0x42be, {0x93, 0x0b, 0xe4, 0xd7, 0x6d, 0xb2, 0x72, 0x0f}};
    // TPM2_NV_DefineSpace, TPM2_NV_Read and TPM2_NV_Write.
    u8 define[45] = {0x80, 2, 0, 0, 0, 45, 0, 0, 1, 0x2a, OWNER, SESSION, 0, 0, 0, 14, INDEX, 0, 0xb, 0, 2, 0, 2, 0, 0, 0, STAMP_BYTES};
    u8 read[35] = {0x80, 2, 0, 0, 0, 35, 0, 0, 1, 0x4e, OWNER, INDEX, SESSION, 0, STAMP_BYTES};
    u8 write[43] = {0x80, 2, 0, 0, 0, 43, 0, 0, 1, 0x37, OWNER, INDEX, SESSION, 0, STAMP_BYTES};
    u8 reply[128];
    u64 *tpm;
    print(" tpm=");
    if (CALL(boot, LOCATE_PROTOCOL, &tcg2, 0, &tpm, 0, 0)) return;
    CALL(tpm, SUBMIT_COMMAND, tpm, sizeof define, define, sizeof reply, reply);
    CALL(tpm, SUBMIT_COMMAND, tpm, sizeof read, read, sizeof reply, reply);
    print(reply[8] | reply[9] ? "none" : (char *)reply + 16);
    copy(write + 33, stamp);
    CALL(tpm, SUBMIT_COMMAND, tpm, sizeof write, write, sizeof reply, reply);
    check(reply[8] | reply[9]);
}

__attribute__((ms_abi)) u64 efi_main(u64 image, u64 **system) {
    u64 *runtime = system[RUNTIME_SERVICES], *boot = system[BOOT_SERVICES];
    char stamp[STAMP_BYTES] = {0};
    u8 time[16];
    CALL(boot, SET_WATCHDOG, 0, 0, 0, 0, 0);
    CALL(runtime, GET_TIME, time, 0, 0, 0, 0);
    for (int i = 0; i < 3; i++) {
        stamp[2 * i] = '0' + time[4 + i] / 10;
        stamp[2 * i + 1] = '0' + time[4 + i] % 10;
    }
    print("\r\n");
    stamp_disks(boot, stamp);
    stamp_variable(runtime, stamp);
    stamp_tpm(boot, stamp);
    print(" wrote=");
    print(stamp);
    print("\r\n");
    for (;;) __asm__ volatile("hlt");
}
