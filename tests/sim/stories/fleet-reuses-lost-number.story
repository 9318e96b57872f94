# A secret's revision took the number of a lost one, whose sites then changed outside the waves.
seed 1
leads 1
cluster 0
cluster 0
customers 0
weft secret set shop/key --value a
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 5
snapshot leads
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":"100%"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"1"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 6
revert leads
sleep 15
weft secret set shop/key --value b
sleep 10
