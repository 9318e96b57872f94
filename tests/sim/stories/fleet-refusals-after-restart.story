# A lead that had restarted passed a wave whose sites refused all their calls.
seed 1
leads 1
cluster 0
cluster 0
customers 40 40
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}],"links":[{"from":"till","to":"till"}]}}
sleep 5
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1}]}},"services":[{"name":"till","image":"app:1","env":{"V":"1","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}],"links":[]}}
sleep 15
kill lead0 2
await 40
