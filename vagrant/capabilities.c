/*
 * The subset of libcap that python-prctl uses, linked into its wheel by wheels.sh. Each capability
 * set is a bit mask of two 32-bit words, as in capget(2) and capset(2).
 */
#include <errno.h>
#include <stdlib.h>
#include <sys/capability.h>
#include <sys/syscall.h>
#include <unistd.h>

struct _cap_struct {
	struct __user_cap_header_struct head;
	struct __user_cap_data_struct data[_LINUX_CAPABILITY_U32S_3];
};

cap_t cap_get_proc(void)
{
	cap_t caps = calloc(1, sizeof *caps);

	if (!caps)
		return NULL;
	caps->head.version = _LINUX_CAPABILITY_VERSION_3;
	if (!syscall(SYS_capget, &caps->head, caps->data))
		return caps;
	free(caps);
	return NULL;
}

int cap_set_proc(cap_t caps)
{
	return (int)syscall(SYS_capset, &caps->head, caps->data);
}

int cap_free(void *caps)
{
	free(caps);
	return 0;
}

static __u32 *find_word(cap_t caps, cap_value_t cap, cap_flag_t flag)
{
	if (cap < 0 || cap >= 32 * _LINUX_CAPABILITY_U32S_3) {
		errno = EINVAL;
		return NULL;
	}
	if (flag == CAP_EFFECTIVE)
		return &caps->data[cap / 32].effective;
	return flag == CAP_PERMITTED ? &caps->data[cap / 32].permitted
				     : &caps->data[cap / 32].inheritable;
}

int cap_get_flag(cap_t caps, cap_value_t cap, cap_flag_t flag, cap_flag_value_t *value)
{
	const __u32 *word = find_word(caps, cap, flag);

	if (!word)
		return -1;
	*value = *word >> cap % 32 & 1 ? CAP_SET : CAP_CLEAR;
	return 0;
}

int cap_set_flag(cap_t caps, cap_flag_t flag, int count, const cap_value_t *list,
		 cap_flag_value_t value)
{
	for (int i = 0; i < count; i++) {
		__u32 *word = find_word(caps, list[i], flag);
		const __u32 bit = 1u << list[i] % 32;

		if (!word)
			return -1;
		*word = value == CAP_SET ? *word | bit : *word & ~bit;
	}
	return 0;
}
