"""`mnc check`: tests the settings against both servers without changing anything."""
