################################################################################
#
# python-prctl
#
################################################################################

PYTHON_PRCTL_VERSION = v1.8.1
PYTHON_PRCTL_SITE = https://github.com/seveas/python-prctl
PYTHON_PRCTL_SITE_METHOD = git
PYTHON_PRCTL_SETUP_TYPE = setuptools
PYTHON_PRCTL_LICENSE = GPL-3.0+
PYTHON_PRCTL_LICENSE_FILES = COPYING
PYTHON_PRCTL_DEPENDENCIES = libcap

# setup.py would look for the headers of libcap on the build host.
define PYTHON_PRCTL_USE_TARGET_CPP
	$(SED) "s|\['cpp'\]|os.environ['CPP'].split()|" $(@D)/setup.py
endef
PYTHON_PRCTL_PRE_CONFIGURE_HOOKS += PYTHON_PRCTL_USE_TARGET_CPP

$(eval $(python-package))
