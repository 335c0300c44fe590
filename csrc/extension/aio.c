/* One-shot poll requests (IOCB_CMD_POLL) for linux/latch.py. Each call returns >= 0, or -errno. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/aio_abi.h>
#include <poll.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "extension/calls.h"

_Static_assert(sizeof(struct iocb) == 8 * sizeof(uint64_t), "the size of a request");

int lowsuper_aio_setup(uint32_t capacity, uint64_t *context)
{
	aio_context_t created = 0;

	if (syscall(SYS_io_setup, capacity, &created))
		return -errno;
	*context = created;
	return 0;
}

/* The kernel identifies a request by its address, so the caller keeps it until it completes. */
int lowsuper_aio_poll(uint64_t context, uint64_t *request, int fd, uint64_t number)
{
	const struct iocb iocb = { .aio_data = number, .aio_lio_opcode = IOCB_CMD_POLL,
				   .aio_fildes = (uint32_t)fd, .aio_buf = POLLIN };

	memcpy(request, &iocb, sizeof iocb);
	return syscall(SYS_io_submit, (aio_context_t)context, 1L, &request) < 0 ? -errno : 0;
}

int lowsuper_aio_cancel(uint64_t context, uint64_t *request)
{
	struct io_event unused;

	return syscall(SYS_io_cancel, (aio_context_t)context, request, &unused) ? -errno : 0;
}

/* Returns the number of a completed request, or 0 if none completes within the timeout. */
int64_t lowsuper_aio_next(uint64_t context, int timeout_ms)
{
	/* The kernel's old timespec, whatever the size of time_t in the C library. */
	const long timeout[2] = { timeout_ms / 1000, timeout_ms % 1000 * 1000000L };
	struct io_event event = { .data = 0 };

	if (syscall(SYS_io_getevents, (aio_context_t)context, 1L, 1L, &event, timeout) < 0)
		return -errno;
	return (int64_t)event.data;
}
