################################################################################
#
# lowsuper
#
################################################################################

LOWSUPER_SITE = $(BR2_EXTERNAL_LOWSUPER_PATH)/../..
LOWSUPER_SITE_METHOD = local
LOWSUPER_OVERRIDE_SRCDIR_RSYNC_EXCLUSIONS = \
	--include=/LICENSE --include=/csrc --include=/lowsuper --include=/vagrant \
	--include=/vagrant/update-root.sh --exclude='/vagrant/*' --exclude='/*'
LOWSUPER_SUBDIR = csrc
LOWSUPER_SUPPORTS_IN_SOURCE_BUILD = NO
LOWSUPER_LICENSE = MIT
LOWSUPER_LICENSE_FILES = LICENSE
LOWSUPER_DEPENDENCIES = host-python-cffi python3
LOWSUPER_CONF_OPTS = \
	-DLOWSUPER_DOCS=OFF \
	-DLOWSUPER_MUSL=OFF \
	-DLOWSUPER_SITE_DIR=lib/python$(PYTHON3_VERSION_MAJOR)/site-packages \
	-DPython_EXECUTABLE=$(HOST_DIR)/bin/python3 \
	-DPython_INCLUDE_DIR=$(STAGING_DIR)/usr/include/python$(PYTHON3_VERSION_MAJOR)

# The applets that docs/appliance-images.rst lists, and the features that they need.
LOWSUPER_BUSYBOX_OPTIONS = \
	BLKID BLOCKDEV CAT CUT DD ECHO FINDFS FSCK GETTY GREP HEAD HTTPD LOGIN \
	MKDIR MKFIFO MODPROBE \
	MOUNT MOUNTPOINT PRINTF READLINK RM SED SHA256SUM SLEEP STAT SYSLOGD TEE \
	TEST TEST1 TR UDHCPC WC \
	FEATURE_BLKID_TYPE FEATURE_DD_IBS_OBS FEATURE_FANCY_HEAD FEATURE_READLINK_FOLLOW \
	FEATURE_STAT_FORMAT FLOAT_DURATION

define LOWSUPER_BUSYBOX_CONFIG_FIXUPS
	$(foreach option,$(LOWSUPER_BUSYBOX_OPTIONS),
		$(call KCONFIG_ENABLE_OPT,CONFIG_$(option))
	)
endef

define LOWSUPER_INSTALL_BOOT_FILES
	$(INSTALL) -D -m 0755 $(@D)/vagrant/update-root.sh $(TARGET_DIR)/usr/sbin/update-root
	$(INSTALL) -d $(TARGET_DIR)/etc/lowsuper
	test -e $(TARGET_DIR)/sbin/lowsuper-init || \
		ln -sf ../usr/sbin/lowsuper-init $(TARGET_DIR)/sbin/lowsuper-init
endef
LOWSUPER_POST_INSTALL_TARGET_HOOKS += LOWSUPER_INSTALL_BOOT_FILES

$(eval $(cmake-package))
