/* Change the user IDs, for both the extension and the helper program. */
#ifndef LOWSUPER_SETUSER_H
#define LOWSUPER_SETUSER_H

#include <linux/capability.h>
#include <linux/securebits.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/*
 * Set all user IDs as setresuid(2) does. Leaving uid 0 clears the capability sets, even under an
 * inherited SECBIT_NO_SETUID_FIXUP, with which the kernel would keep them. See capabilities(7).
 */
static inline int set_user(uid_t uid)
{
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2];
	const int bits = uid && !geteuid() ? prctl(PR_GET_SECUREBITS, 0, 0, 0, 0) : 0;

	if (setresuid(uid, uid, uid))
		return -1;
	if (bits < 0 || !(bits & SECBIT_NO_SETUID_FIXUP))
		return 0;
	if (syscall(SYS_capget, &header, sets))
		return -1;
	for (int i = 0; i < 2; i++) {
		sets[i].effective = sets[i].inheritable = 0; /* this also clears the ambient set */
		if (!(bits & SECBIT_KEEP_CAPS))
			sets[i].permitted = 0;
	}
	return (int)syscall(SYS_capset, &header, sets);
}

#endif
