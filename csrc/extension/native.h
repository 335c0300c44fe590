/*
 * Everything that lowsuper._native exports to Python.
 *
 * The build takes the cdef from the text between the cffi markers of these headers, so C and Python
 * cannot disagree. Only fixed-width integers, plain structs, enums and prototypes may appear there.
 */
#include "common/accounts.h"
#include "common/channel.h"
#include "common/pathpolicy.h"
#include "common/logfile.h"
#include "common/settings.h"
#include "common/spawn.h"
#include "extension/calls.h"
#include "extension/discard.h"
#include "protocol/boot_plan.h"
#include "protocol/constants.h"
#include "protocol/forwarder_messages.h"
#include "protocol/guard_messages.h"
#include "protocol/init_messages.h"
#include "protocol/keeper_messages.h"
#include "protocol/logger_messages.h"
#include "protocol/plan.h"
#include "protocol/http_messages.h"
#include "protocol/relay_messages.h"
#include "protocol/ring.h"
#include "protocol/tee_messages.h"
