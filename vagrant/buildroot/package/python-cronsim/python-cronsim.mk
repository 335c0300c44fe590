################################################################################
#
# python-cronsim
#
################################################################################

PYTHON_CRONSIM_VERSION = 2.7
PYTHON_CRONSIM_SITE = https://github.com/cuu508/cronsim
PYTHON_CRONSIM_SITE_METHOD = git
PYTHON_CRONSIM_SETUP_TYPE = setuptools
PYTHON_CRONSIM_LICENSE = BSD-3-Clause
PYTHON_CRONSIM_LICENSE_FILES = LICENSE

$(eval $(python-package))
