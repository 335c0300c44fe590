/*
 * Message exchange between the master and its helper processes over SOCK_SEQPACKET sockets. This
 * file is linked into both the extension and the static programs.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/socket.h>

#include "common/channel.h"

/*
 * Receive one message without blocking. Returns its size, 0 at end of file, or -errno. `*passed_fd`
 * is set to an SCM_RIGHTS descriptor, which the caller must close, or to -1.
 *
 * If the peer closed its socket with messages unread, the kernel reports ECONNRESET once, ahead of
 * any queued messages (sock_error()). Retry so that those messages are not lost.
 */
int lowsuper_receive(int fd, void *message, int size, int32_t *passed_fd)
{
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(sizeof(int))];
	} control;
	struct iovec part = { .iov_base = message, .iov_len = (size_t)size };
	struct msghdr header = {
		.msg_iov = &part,
		.msg_iovlen = 1,
		.msg_control = &control,
		.msg_controllen = sizeof control,
	};
	ssize_t received = recvmsg(fd, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
	struct cmsghdr *item;

	*passed_fd = -1;
	if (received < 0 && errno == ECONNRESET)
		received = recvmsg(fd, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
	if (received < 0)
		return -errno;
	item = CMSG_FIRSTHDR(&header);
	if (item && item->cmsg_level == SOL_SOCKET && item->cmsg_type == SCM_RIGHTS)
		memcpy(passed_fd, CMSG_DATA(item), sizeof *passed_fd);
	return (int)received;
}

/* Send one message without blocking, and attach `pass_fd` unless it is -1. */
int lowsuper_send(int fd, const void *message, int size, int pass_fd)
{
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(sizeof(int))];
	} control;
	struct iovec part = { .iov_base = (void *)(uintptr_t)message, .iov_len = (size_t)size };
	struct msghdr header = { .msg_iov = &part, .msg_iovlen = 1 };

	if (pass_fd >= 0) {
		memset(&control, 0, sizeof control);
		header.msg_control = &control;
		header.msg_controllen = sizeof control;
		control.align.cmsg_level = SOL_SOCKET;
		control.align.cmsg_type = SCM_RIGHTS;
		control.align.cmsg_len = CMSG_LEN(sizeof(int));
		memcpy(CMSG_DATA(&control.align), &pass_fd, sizeof pass_fd);
	}
	/* MSG_NOSIGNAL: a helper must not receive SIGPIPE when the master has died. */
	if (sendmsg(fd, &header, MSG_DONTWAIT | MSG_NOSIGNAL) < 0)
		return -errno;
	return 0;
}
