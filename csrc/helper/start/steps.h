/* The steps of a start, which steps.c runs in order. Each returns 0, or -1 and sets errno. */
#ifndef LOWSUPER_STEPS_H
#define LOWSUPER_STEPS_H

#include "helper/helper.h"

/* descriptors.c */

/* Open a configured path; see pathpolicy.h. Returns the descriptor, or -1 and sets errno. */
int task_open(struct task *task, const char *path, int use, int flags, uint32_t mode);
int step_log(struct task *task, int32_t *arg);
int step_fds(struct task *task, int32_t *arg);
int step_tty(struct task *task, int32_t *arg);
int step_pty(struct task *task, int32_t *arg);

/* null_device.c */
int step_null_device(struct task *task, int32_t *arg);

/* rlimits.c */
int step_rlimits(struct task *task, int32_t *arg);
int step_process_limit(struct task *task, int32_t *arg);

/* privileges.c */
int step_bounding(struct task *task, int32_t *arg);
int step_keep_caps(struct task *task, int32_t *arg);
int step_setgroups(struct task *task, int32_t *arg);
int step_setresgid(struct task *task, int32_t *arg);
int step_setresuid(struct task *task, int32_t *arg);
int step_caps(struct task *task, int32_t *arg);

/* exec.c */
int step_signals(struct task *task, int32_t *arg);
int step_execve(struct task *task, int32_t *arg);

/* filter.c */
int filter_install(const struct task *task);

/* isolate.c */
int step_netns(struct task *task, int32_t *arg);
int step_namespaces(struct task *task, int32_t *arg);
int step_hostname(struct task *task, int32_t *arg);

/* join.c */
int step_join(struct task *task, int32_t *arg);
int continue_in_pid_namespace(struct task *task, int (*run)(void *task));

/* mounts.c */

/* After the mounts have changed, enter `directory` again. If that fails or it is NULL, enter /. */
int return_to_directory(struct task *task, const char *directory);
int step_sources(struct task *task, int32_t *arg);
int step_root(struct task *task, int32_t *arg);
int step_proc(struct task *task, int32_t *arg);
int step_mounts(struct task *task, int32_t *arg);

/* Return a detached, read-only bind mount of a trusted path, or -1. */
int clone_read_only(const char *path);

/* reaper.c */
int step_reaper(struct task *task, int32_t *arg);

#endif
