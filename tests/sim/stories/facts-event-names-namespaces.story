# The event of a cluster's changed facts named other namespaces to a restricted deployer.
seed 26
leads 1
cluster 0
weft namespace restrict bank
reconfigure cluster0 --namespaces shop,team
sleep 15
read bank
