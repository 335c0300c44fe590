include $(sort $(wildcard $(BR2_EXTERNAL_LOWSUPER_PATH)/package/*/*.mk))
