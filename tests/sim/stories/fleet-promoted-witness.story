# The last wave passed on its calls, since a promoted site failed as many.
seed 1
leads 1
cluster 0
cluster 0
customers 80 80
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}],"links":[{"from":"till","to":"till"}]}}
sleep 16
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1}]}},"services":[{"name":"till","image":"app:flaky","env":{"V":"1","CALLS":"till"},"minReadySeconds":1,"ports":[{"name":"http","port":80}]}],"links":[{"from":"till","to":"till"}]}}
sleep 6
weft rollout promote shop/chain
await 40
