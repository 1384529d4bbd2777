"""The posthouse:// transport driver for oslo.messaging."""
